"""Turns a `Problem` into a message for the user: what is wrong, and how to fix it.

`problems.py` only holds the facts, and this is the one place where they become text. The advice
depends on how the run was started (`Audience`). For example, a suspended run is continued by
"restart the sites" if they were started by hand, and by "repeat this command" under `atoll up`.
The result is only for people: no code reads it.
"""

from __future__ import annotations

from dataclasses import dataclass
from shlex import join, quote
from typing import Literal, assert_never

from atoll.core import problems
from atoll.core.wording import duration, enumerated


@dataclass(frozen=True, slots=True)
class Audience:
    """Who reads a message, and therefore which commands its advice can name."""

    started_by: Literal["up", "run", "python"]
    """`atoll up`; `atoll run` and the other commands for runs by hand; or a script by itself."""
    repeat: str = "repeat your `atoll up` command"
    """How to tell a user of `atoll up` to run it again."""
    run: str = "RUN"
    """How to name the run in a command."""

    def choose(self, *, up: str, by_hand: str) -> str:
        """The text for a user of `atoll up`, or the text for everybody else."""
        return up if self.started_by == "up" else by_hand


UP, BY_HAND, PYTHON = Audience("up"), Audience("run"), Audience("python")


def explain(problem: problems.Problem, to: Audience) -> str:
    """Say what is wrong, and what to do about it."""
    match problem:
        case problems.NoLength():
            fix = to.choose(
                up="add --steps",
                by_hand="--steps on the command line that creates it, or budget_steps in its run "
                "file",
            )
            return (
                "this run takes its length from its sites, but this training loop doesn't tell "
                f"Atoll one. Give the run a length: {fix}. If the script calls atoll.attach, you "
                "can pass steps or epochs there instead"
            )
        case problems.OtherData(first, second, first_samples, second_samples):
            how = f"{first_samples:,} samples at {first}, but {second_samples:,} at {second}"
            if first_samples == second_samples:
                how = f"both have {first_samples:,} samples, but other ones, or in another order"
            return (
                f"{first} and {second} have different data: {how}. If each site is meant to have "
                f"its own, so that their epochs add up, {_set_data('own', to)}. Otherwise give "
                "them the same files, and a seed for any split or shuffle. If the difference "
                f"doesn't matter, {_set_data('same', to)}"
            )
        case problems.SameBatches(first, second, suggestion):
            how = "" if to.started_by == "python" else " ({site} in the command is the site's name)"
            fix = f"{suggestion}. Or give" if suggestion else "Give"
            return (
                f"{first} and {second} train on the same batches, in an order that Atoll can't "
                f"change. {fix} each site its own part of the data{how}. If the script draws its "
                f"samples at random, a seed for each site is enough. {_allow_duplicate_work(to)}"
            )
        case problems.OtherOrder(first, second):
            return (
                f"{first} and {second} read their stream in different orders, so dividing it would "
                "miss some samples and train others twice. Give its shuffle and its augmentations "
                "a fixed seed, and give the sites the same files, batch size, and numbers of "
                f"workers and GPUs. If each site is meant to have its own data, "
                f"{_set_data('own', to)}. {_allow_duplicate_work(to)}"
            )
        case problems.ShortenedTwice():
            return (
                "Atoll divides each epoch of this stream among the sites, so {length:N} on its "
                "epochs or samples would make the run too short. Write the command without "
                "placeholders. If the loop counts its samples, give the run a length with --steps"
            )
        case problems.SavesNoTime(because, suggestion):
            start = "In the command, write"
            if to.started_by == "python":
                start = "Start the loop with `atoll run`, and write"
            fix = suggestion or f"{start} its batch size or its length as a placeholder"
            return (
                f"no time would be saved: each site would do all of the work, because {because}. "
                f"{fix}. {_allow_duplicate_work(to)}"
            )
        case problems.UnevenLoops(first, second, first_steps, second_steps):
            return (
                f"{first} and {second} have different data, and their loops have {first_steps:,} "
                f"and {second_steps:,} steps. Once the shorter one has ended, the model would "
                "forget its data. If the data is of one kind, like the shards of a corpus, "
                f"{_set_data('iid', to)}. Otherwise give the script so many epochs that no loop "
                "ends, and give the run a length and its kind of data: "
                f"--steps {first_steps + second_steps} --data non-iid"
            )
        case problems.SitesMissing(sites, labels, can_remove):
            command = join(["atoll", "logs", to.run, sites[0]])
            logs = to.choose(up=f"`{command}`", by_hand="the site's log")
            fix = f". If a site isn't coming back: {_remove(sites[0], to)}" if can_remove else ""
            return (
                f"missing {enumerated(labels)}. If a site's machine is running, check {logs}. "
                f"If the site doesn't restart by itself: {_restart_sites(to)}{fix}"
            )
        case problems.SitesAwaited(sites, left_s, is_merging_paused, can_remove):
            text = f"waiting for {enumerated(sites)} to train the rest"
            if is_merging_paused:
                text = f"merging is paused, because the data of {enumerated(sites)} is missing"
            fix = f"; to continue without it: {_remove(sites[0], to)}" if can_remove else ""
            return f"{text}. In {duration(left_s)} the run is suspended{fix}"
        case problems.AllLoopsEnded():
            return (
                f"all training loops have ended: {_restart_sites(to)}, or end the run with "
                "`atoll down`"
            )
        case problems.RunSuspended(why):
            return f"{why}. To continue, {_restart_sites(to)}"
        case problems.SiteSuspended(why):
            return f"the run is suspended: {explain(problems.RunSuspended(why), to)}"
        case problems.SyncerUnreachable(error):
            also = "`atoll syncer` is running there (it exits when its run has ended), and that "
            also = to.choose(up="", by_hand=also)
            return f"{error}; check that {also}this machine can reach the port"
        case problems.SyncerSilent(silent_s):
            hint = to.choose(up="", by_hand=" (is `atoll syncer` running?)")
            return f"no syncer has replied for {silent_s:g} s{hint}"
        case problems.InviteRefused(why):
            # `--reinvite` writes a new invite once `remove` has deleted the old one from the run's
            # folder.
            fix = to.choose(
                up="if it should come back, add --reinvite with its name. If it was revoked from "
                "another machine, first revoke it on this one too",
                by_hand=f"ask for a new one: `atoll invite {quote(to.run)} NAME` on the machine "
                "that created the run, or `atoll up` again if that started this site",
            )
            return f"{why}; {fix}"
        case problems.ModelMismatch(difference):
            return (
                f"this model doesn't match the run: {difference}. Use the model that the run "
                "started with, or start a new run with "
                + to.choose(up="--new", by_hand="`atoll init FOLDER`")
            )
        case problems.SamplesUnreadable(error):
            return (
                f"can't compare the sites' samples ({error}), so datasets of one size count as the "
                f"same. If each site has its own, {_set_data('own', to)}"
            )
        case problems.ModelNotSaved(why):
            command = to.choose(up="`atoll down`", by_hand="`atoll export`")
            return f"{why}. Get the merged model with {command}"
        case problems.CannotSave(text) | problems.SameForAll(text):
            return text
        case _:
            assert_never(problem)


def _set_data(value: str, to: Audience) -> str:
    """How to give the setting `data` this value."""
    setting = f'data = "{value}" under [run]'
    return to.choose(
        up=f"add `--data {value}` (in a run file: {setting})",
        by_hand=f"set {setting}, and restart the syncer",
    )


def _allow_duplicate_work(to: Audience) -> str:
    """How to let the sites train even though they repeat each other's work."""
    setting = "allow_duplicate_work = true under [run]"
    return "To continue anyway, " + to.choose(
        up=f"add --allow-duplicate-work (in a run file: {setting})",
        by_hand=f"set {setting}, and restart the syncer",
    )


def _remove(site: str, to: Audience) -> str:
    """How to remove a site from the run."""
    command = join(["atoll", "remove", to.run, site])
    return to.choose(up=f"{to.repeat} without {site}", by_hand=command)


def _restart_sites(to: Audience) -> str:
    return to.choose(up=to.repeat, by_hand="restart the sites")
