"""The cases of the study: what is trained, and by which sites."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from typing import Any

import atoll
from harness import thin_link
from own_data.tasks import DecayingGan, Gan, Problem
from recipe.tasks import Cnn, Decoder

Sites = Callable[[atoll.Task], list[atoll.SimulatedSite]]
SITE = atoll.SimulatedSite()


def equal(M: int, _task: atoll.Task) -> list[atoll.SimulatedSite]:
    return [SITE] * M


EIGHT = partial(equal, 8)


def without_delay(_task: atoll.Task) -> list[atoll.SimulatedSite]:
    """The paper's recipe allows two steps for a merge. With the usual delay of a transfer, it would
    lose a quarter of the sites' work.
    """
    return [replace(SITE, overhead_s=0)] * 8


def with_thin_links(M: int, task: atoll.Task) -> list[atoll.SimulatedSite]:
    """A round in 2 bits takes about 100 of a site's steps."""
    return [thin_link(SITE, task, round_s=160 * SITE.step_s / M)] * M


def with_late_site(task: atoll.Task) -> list[atoll.SimulatedSite]:
    return [SITE] * 3 + [replace(SITE, joins_at_s=task.steps * SITE.step_s / 2 / 3)]


def with_failures(kind: Any, task: atoll.Task, after_s: float = 0) -> list[atoll.SimulatedSite]:
    """Each site fails twice, and is then away for a twentieth of the run. One that hung still has
    its optimizer's state, like one that goes on from a checkpoint.
    """
    run_s = task.steps * SITE.step_s / 8
    failures = [atoll.Failure(kind, after_s + run_s * n / 17, run_s / 20) for n in range(1, 17)]
    return [replace(SITE, failures=failures[m::8]) for m in range(8)]


def with_one_restart(task: atoll.Task) -> list[atoll.SimulatedSite]:
    """All sites restart together after three quarters of the run, as with `--continue`."""
    run_s = task.steps * SITE.step_s / 8
    return [replace(SITE, failures=[atoll.Failure("killed", 0.75 * run_s, 10)])] * 8


def with_failures_on_thin_links(kind: Any, task: atoll.Task) -> list[atoll.SimulatedSite]:
    """The failures begin once the initial weights have crossed the links. Before that, each would
    hit the site that is uploading them, so that the run would only begin after the last failure.
    """
    thin, *_ = with_thin_links(8, task)
    return [replace(thin, failures=site.failures) for site in with_failures(kind, task, 400)]


def with_scavenged_sites(task: atoll.Task) -> list[atoll.SimulatedSite]:
    """Twelve sites join four for the middle half of the work, and then vanish without notice."""
    steady_s = task.steps * SITE.step_s / 4
    joins_at_s = steady_s / 4
    vanishes = atoll.Failure("killed", joins_at_s + steady_s / 2 / 4)
    return [SITE] * 4 + [replace(SITE, joins_at_s=joins_at_s, failures=[vanishes])] * 12


def with_survivor(task: atoll.Task) -> list[atoll.SimulatedSite]:
    kill = atoll.Failure("killed", task.steps * SITE.step_s / 8 / 2)
    return [SITE] + [replace(SITE, failures=[kill])] * 7


def whole_batches(M: int, round_s: int, task: atoll.Task) -> list[atoll.SimulatedSite]:
    """A step takes a second."""
    site = atoll.SimulatedSite(1.0)
    return [thin_link(replace(site, overhead_s=0.1), task, round_s) if round_s else site] * M


@dataclass(frozen=True, slots=True)
class Case:
    """A row of the study's tables."""

    name: str
    problem: Callable[[], Problem]
    sites: Sites = EIGHT
    changes: dict[str, Any] = field(default_factory=dict)
    """To the task."""
    settings: dict[str, Any] = field(default_factory=dict)
    methods: tuple[str, ...] = ("default",)
    num_sites: int = 8


def decoder(model: Decoder, special: str = "", sites: Sites = EIGHT, **others: Any) -> Case:
    """A case with a decoder. Its learning rate is still to be tuned."""
    name = f"{model.name}, {special}" if special else model.name
    return Case(name, partial(replace, model), sites, **others)


def with_rounds_of(H: int, model: Decoder) -> Case:
    protocol = {"H": H, "first_H": H, "P": min(H, 8)}
    return decoder(model, f"rounds of {H}", settings={"protocol": protocol})


def at_sites(M: int, model: Decoder) -> Case:
    return decoder(model, f"{M} sites", partial(equal, M), num_sites=M)


def with_few_rounds(M: int, model: Decoder) -> list[Case]:
    """With thin links, and with whole batches."""
    thin, whole = partial(with_thin_links, M), {"changes": {"accumulation": 1}}
    return [
        decoder(model, f"{M} sites, thin links", thin, num_sites=M),
        decoder(model, f"{M} sites, no accumulation", partial(equal, M), num_sites=M, **whole),
    ]


def choice_cases() -> list[Case]:
    tables = ("tables get the mean", "tables are lifted")
    return [
        decoder(Decoder(), methods=tables),
        decoder(Decoder(is_tied=False), methods=tables),
        decoder(Decoder(width=256), methods=("tables are lifted", "in ten blocks")),
    ]


def typical_cases() -> list[Case]:
    """Eight sites with a divided batch, unless the name says otherwise."""
    return [
        decoder(Decoder()),
        decoder(Decoder(), "no delay", without_delay, methods=("paper",)),
        *(at_sites(M, Decoder()) for M in (2, 4)),
        decoder(Decoder(), "thin links", partial(with_thin_links, 8)),
        decoder(Decoder(), "no accumulation", changes={"accumulation": 1}),
        *(case for M in (2, 4) for case in with_few_rounds(M, Decoder())),
        decoder(Decoder(has_experts=True)),
    ]


def rough_cases() -> list[Case]:
    return [
        decoder(Decoder(optimizer="muon")),
        decoder(Decoder(), "a late site of four", with_late_site),
        decoder(Decoder(), "a lone survivor", with_survivor),
    ]


def failure_cases() -> list[Case]:
    """What restarts cost, with and without the larger `eps` of a fresh Adam."""
    kills, both = partial(with_failures, "killed"), ("default", "usual eps")
    untied = Decoder(is_tied=False)
    return [
        decoder(Decoder(), "kills", kills, methods=both),
        decoder(Decoder(), "hangs", partial(with_failures, "hung")),
        decoder(Decoder(), "all restart once", with_one_restart, methods=both),
        decoder(untied),
        decoder(untied, "kills", kills, methods=both),
        decoder(Decoder(optimizer="muon"), "kills", kills, methods=both),
    ]


def scavenging_cases() -> list[Case]:
    of_four = {"protocol": {"M": 4}}
    return [
        at_sites(4, Decoder()),
        decoder(Decoder(), "4 sites and 12 for a while", with_scavenged_sites, settings=of_four),
        at_sites(16, Decoder()),
    ]


def thin_cases() -> list[Case]:
    """Rounds of about 100 steps, in runs of 20, 80 and 200 rounds."""
    thin, both = partial(with_thin_links, 8), ("default", "half the learning rate")
    return [
        decoder(Decoder(budget_steps=steps), "thin links", thin, methods=both)
        for steps in (2000, 8000, 20000)
    ]


def thin_failure_cases() -> list[Case]:
    return [
        decoder(Decoder(), f"thin links, {kind}", partial(with_failures_on_thin_links, kind))
        for kind in ("killed", "replaced")
    ]


def round_cases() -> list[Case]:
    """A run with four times the steps and four times the round has as many rounds."""
    short, long = Decoder(budget_steps=500), Decoder(budget_steps=8000)
    return [
        decoder(short),
        *(at_sites(M, short) for M in (2, 4)),
        *(with_rounds_of(H, short) for H in (4, 48)),
        *(with_rounds_of(H, Decoder()) for H in (4, 48)),
        with_rounds_of(48, long),
        decoder(long),
    ]


def short_cases() -> list[Case]:
    """So that a run with few steps or rounds has a result for its number of sites."""
    cases = []
    for M in (2, 4, 8):
        cases += [at_sites(M, Decoder(budget_steps=120))]
        cases += with_few_rounds(M, Decoder(budget_steps=500))
    return cases


def trial_cases() -> list[Case]:
    """The cases that the warning about short runs has to agree with (`trials.py`)."""
    return typical_cases() + round_cases() + short_cases() + thin_cases()


def round_trial_cases() -> dict[int, Case]:
    """The cases that `atoll plan` shows, by their rounds."""
    model = Decoder()
    return {4: with_rounds_of(4, model), 12: decoder(model), 48: with_rounds_of(48, model)}


def other_cases() -> list[Case]:
    """Models that aren't decoders, at sites that divide the steps."""
    cases, endless = [], {"loop": "endless"}
    cnns = {
        "CNN at 1e-3": partial(Cnn, 1e-3),
        "CNN at 1e-2": partial(Cnn, 1e-2),
        "CNN with SGD": partial(Cnn, 0.03, is_sgd=True),
    }
    for name, cnn in cnns.items():
        for M, round_s in ((2, 0), (2, 100), (3, 0), (4, 25), (4, 50), (8, 25)):
            sites = partial(whole_batches, M, round_s)
            cases.append(Case(f"{name}, {M} sites, link {round_s or 'fast'}", cnn, sites, endless))
    for gan, M in product((Gan, DecayingGan), (2, 4)):
        cases.append(Case(f"{gan.name}, {M} sites", gan, partial(whole_batches, M, 0), endless))
    return cases


GROUPS = {
    "choices": choice_cases,
    "typical": typical_cases,
    "rounds": round_cases,
    "short": short_cases,
    "rough": rough_cases,
    "failures": failure_cases,
    "scavenging": scavenging_cases,
    "thin": thin_cases,
    "thin-failures": thin_failure_cases,
    "other": other_cases,
}
