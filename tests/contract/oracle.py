"""The contract of docs/contract.md, as checks. It never reads the syncer's counts.

It knows the user's config, the samples of every step, which steps each merge has had, and how the
sites have exited. The status is only read to see whether its numbers are true.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

from atoll.common.observe.status import Status
from atoll.core.outcomes import Crashed, Refused, SiteOutcome
from atoll.launcher.node.endings import ExitReason
from atoll.simulator.clock import Clock
from contract.cases import (
    LOOPS,
    MAX_ALONE_S,
    MAX_AWAY_S,
    MAX_HELD_S,
    OWN_DATA,
    Case,
    Fault,
    H,
    Machine,
)

Step = tuple[str, int, int]
"""A site's name, its life, and the step in that life."""
COMPLETE, ERROR, SUSPENDED, INCOMPLETE = 0, 2, 3, 4
CRASHES = ("kill", "error", "caught_error")
UNMERGED_STEPS = 12
"""A site that dies has a round or two of steps that are only in some fragments."""
ENOUGH = 0.95
LEASED = ("trainer", "rl_trainer", "marked")
UNHEARD_SHARE = 0.05
"""How far past the config's length sites may train while they can't hear the run."""
IDLE_SLACK_S = 600.0
"""For polls, restarts, and merging the last work."""


class Broken(Exception):
    """A promise wasn't kept."""


class Oracle:
    def __init__(self, case: Case, machines: Sequence[Machine], clock: Clock) -> None:
        self._case, self._machines, self._clock = case, machines, clock
        self._steps: dict[Step, tuple[int, list[int], bool]] = {}
        self._weights: Counter[Step] = Counter()
        self._in_outage: set[Step] = set()
        """The steps that an outage has kept from being merged in time."""
        self._faults: list[Fault] = []
        self._num_heals, self._was_quit_known = 0, False
        self._useful_s = 0.0
        self._num_loops = 0
        self._num_undealt = 0
        """The batches that plain loops had prefetched before they joined."""
        self._began: set[int] = set()
        self._leaders: set[int] = set()
        """The sites whose first loop is still running or has ended, and knows the run's end."""
        self._ended: set[int] = set()
        self._ends: set[float] = set()
        """The shares of the config at which scripts have ended by themselves."""
        self._saw_end: set[int] = set()
        self._has_begun_again = self._seems_run_out = self._has_whole_end = False
        self._stopped: list[str] = []
        self._errors: defaultdict[int, list[float]] = defaultdict(list)
        """For each site, the steps at which its script has raised an exception."""
        self._has_repeated_error = False
        self._before_last_loop = 0
        """The samples that had been trained when the latest loop began."""

    # ------------------------------------------------------------ what happens

    def struck(self, fault: Fault) -> None:
        self._faults.append(fault)
        self._useful_s = max(self._useful_s, self._clock.now_s)
        if fault.kind in ("cut", "syncer"):  # max_alone_s is the limit for that
            self._useful_s += min(fault.for_s, MAX_ALONE_S)
            lives = {name: life for name, life, _ in self._steps}  # the latest of each site
            current = (step for step in self._steps if step[1] == lives[step[0]])
            self._in_outage |= {step for step in current if self._weights[step] < 1}
        if fault.kind == "pause" and fault.for_s < MAX_HELD_S:  # it makes one round longer
            self._useful_s += fault.for_s
        if fault.kind == "cut" and fault.for_s > MAX_AWAY_S and fault.site not in self._ended:
            self._clock.after(MAX_AWAY_S, lambda: self._lose_leader(fault.site))

    def healed(self) -> None:
        self._num_heals += 1
        self._useful_s = self._clock.now_s
        self._was_quit_known = 1.0 in self._ends

    def loop_began(self, site: int) -> None:
        case, now_s = self._case, self._clock.now_s
        self._num_loops += 1
        self._num_undealt += self._machines[site].num_prefetched * (case.way in LOOPS)
        self._before_last_loop = sum(len(samples) for _, samples, _ in self._steps.values())
        # A sliced loop that is late, or has smaller batches, skips some. So its end says nothing.
        is_smaller = any(
            each.batch_size > self._machines[site].batch_size for each in case.machines
        )
        skips = case.way == "sliced" and (now_s > MAX_AWAY_S or is_smaller)
        is_blind = skips and not case.is_countable
        if site not in self._began and site < case.M and not (is_blind and self._began):
            self._leaders.add(site)
        self._began.add(site)
        self._useful_s = max(self._useful_s, self._clock.now_s)

    def loop_lost(self, site: int, is_unheard: bool = False) -> None:
        """A site's loop has stopped, perhaps before its end, or before it could report that."""
        if site not in self._ended or is_unheard:
            self._lose_leader(site)

    def _lose_leader(self, site: int) -> None:
        """The run won't hear where this site's first loop ends."""
        if site in self._leaders:
            self._leaders.remove(site)
            self._has_begun_again |= not self._leaders

    def loop_ended(self, site: int, share: float, num_steps: int, is_cut_off: bool) -> None:
        self._ended.add(site)
        if share < 1 or not is_cut_off:  # the run may be over before it can hear of this
            self._ends.add(share)
            # A stream that has skipped to its end hasn't shown that the script gets that far.
            is_whole = num_steps + 1 >= self._case.loop_steps(self._machines[site])
            self._has_whole_end |= share == 1 and (is_whole or self._case.loader != "stream")
        # Stopping early after exactly the config's steps looks like a trainer that has run out.
        steps = self._case.steps_of(self._machines[site])
        division = self._case.plan_of(self._machines[site]).assignment.division
        self._seems_run_out |= num_steps in (steps, steps * division)

    def raised(self, site: int, own_steps: int) -> None:
        """A plain loop starts again from its beginning, and a trainer from where the run is."""
        case, step = self._case, float(own_steps)
        if case.way not in LOOPS:
            lives = {name: life for name, life, _ in self._steps}
            times = defaultdict[tuple[int, int], float](float)
            for each, (dataset, samples, _) in self._steps.items():
                for sample in samples:
                    times[dataset, sample] += each[1] == lives[each[0]] or self._weights[each]
            kept = sum(min(count, case.epochs) for count in times.values())
            step = kept / (max(each.batch_size for each in case.machines) * case.accumulation)
        self._has_repeated_error |= any(abs(step - other) < 1 for other in self._errors[site])
        self._errors[site].append(step)

    def showed_life(self) -> None:
        self._useful_s = max(self._useful_s, self._clock.now_s)

    def trained(self, site: int, step: Step, samples: list[int], is_cut_off: bool) -> None:
        self._steps[step] = self._machines[site].dataset, samples, is_cut_off
        if is_cut_off:
            self._in_outage.add(step)

    def merged(self, step: Step, weight: float) -> None:
        self._weights[step] += weight  # type: ignore[assignment]
        if weight:
            self.showed_life()

    def saw_end(self, site: int) -> None:
        self._saw_end.add(site)

    def process_exited(self, site: int, outcome: SiteOutcome | None) -> None:
        self.loop_lost(site)
        is_hung = isinstance(outcome, Crashed) and outcome.is_hung
        if isinstance(outcome, Refused) or is_hung:
            self._stopped.append(str(outcome))

    def site_exited(self, site: int, reason: ExitReason) -> None:
        self.loop_lost(site)
        if reason.is_sent_home and reason.code != ERROR:
            raise Broken(f"a site that is sent home exits with {reason.code}, and may be restarted")

    def _has(self, *kinds: str, longer_than_s: float = 0.0) -> bool:
        return any(each.kind in kinds and each.for_s >= longer_than_s for each in self._faults)

    # ------------------------------------------------------------ what is in the model

    def _due(self) -> dict[int, float]:
        """The samples that one machine would train, by dataset. -1 stands for any."""
        case = self._case
        sizes = {each.dataset: float(case.epochs * each.num_samples) for each in case.machines}
        if case.way == "non_iid" and case.counts_steps:
            return {dataset: size / case.M for dataset, size in sizes.items()}
        return sizes if case.way in OWN_DATA and not case.counts_steps else {-1: sizes[0]}

    def _in_model(self) -> tuple[dict[int, float], float, float]:
        """The merged samples by dataset, those beyond the config's epochs, and those trained while
        the site couldn't hear the run.
        """
        due, amounts, unheard = self._due(), defaultdict[int, float](float), 0.0
        for step, weight in self._weights.items():
            dataset, samples, is_cut_off = self._steps[step]
            amounts[dataset if dataset in due else -1] += weight * len(samples)
            unheard += is_cut_off * weight * len(samples)
        return amounts, sum(amounts.values()) - sum(self._useful(amounts).values()), unheard

    def _useful(self, amounts: dict[int, float]) -> dict[int, float]:
        """The merged samples by dataset. Each counts at most once for each of the epochs."""
        has_shares = self._case.way in ("own", "non_iid")  # a fast site's steps then weigh less
        times = defaultdict[tuple[int, int], float](float)
        for step, weight in self._weights.items():
            dataset, samples, _ = self._steps[step]
            covered = self._is_near_merged_step(step) if has_shares else weight
            for sample in samples:
                times[dataset, sample] += covered
        due, distinct = self._due(), defaultdict[int, float](float)
        epochs = 1 if self._case.way == "stream" else self._case.epochs
        for (dataset, _), count in times.items():
            distinct[dataset if dataset in due else -1] += min(count, epochs)
        return defaultdict(float, {key: min(amounts[key], each) for key, each in distinct.items()})

    def _is_near_merged_step(self, step: Step) -> bool:
        """A site whose data is ahead may have two rounds in a row without any weight."""
        name, life, number = step
        return any(self._weights[name, life, number + later] for later in range(2 * H + 1))

    def shares_of_config(self) -> tuple[float, float]:
        """The merged samples, and those among them that are repeats."""
        (amounts, repeated, _), due = self._in_model(), sum(self._due().values())
        return sum(amounts.values()) / due, repeated / due

    # ------------------------------------------------------------ the promises

    def check_idle(self, is_any_site_running: bool) -> None:
        """Promise 6."""
        if not is_any_site_running:
            self._useful_s = max(self._useful_s, self._clock.now_s)
        # Work only turns out not to count when its round is merged.
        round_s = H * 48 * max(each.sample_s for each in self._case.machines)
        if self._clock.now_s > self._useful_s + round_s + MAX_HELD_S + IDLE_SLACK_S:
            raise Broken("6: sites idle on")

    def judge(self, code: int, status: Status) -> None:
        """`atoll up` has exited."""
        case = self._case
        if case.bug in ("ignores_sampler", "cannot_be_divided"):
            if code != ERROR:
                raise Broken(f"a faulty script isn't stopped: exit {code}")
            return
        if case.bug == "always_crashes" and not self._num_heals and code in (ERROR, COMPLETE):
            code = COMPLETE  # its restarts must then have added up to the whole length
        elif case.bug and not self._num_heals and code != SUSPENDED:
            raise Broken(f"a script that {case.bug} ends with exit {code}")
        if code == ERROR and status["outcome"] == "complete" and self._was_alone:
            code = ERROR if self._saw_end else COMPLETE  # no script has waited for the syncer
        has_hung = case.bug == "hangs" or self._has("pause", longer_than_s=MAX_HELD_S / 2)
        if self._stopped and not has_hung:
            raise Broken(f"4: a healthy site is stopped: {self._stopped[0]}")
        amounts, repeated, unheard = self._in_model()
        self._check_ending(code, self._useful(amounts))
        self._check_numbers(status, amounts)
        self._check_excess(amounts, repeated, unheard)
        self._check_mix()

    def _check_mix(self) -> None:
        """No site only gets one end of the sorted batches. Its samples are then not IID."""
        by_site = defaultdict[str, list[int]](list)
        for (name, _, _), (_, samples, _) in self._steps.items():
            by_site[name] += samples
        for name, samples in by_site.items() if self._case.way == "sliced" else ():
            low = sum(2 * each < self._machines[0].num_samples for each in samples) / len(samples)
            if len(samples) >= 1000 and not 0.4 < low < 0.6:
                raise Broken(f"{low:.0%} of the samples of {name} are of half of the classes")

    def _check_ending(self, code: int, amounts: dict[int, float]) -> None:
        case, step = self._case, 48
        if code == COMPLETE:
            dues, wanted = self._due(), self._share_wanted()
            excused = (case.M + self._num_undealt) * step
            if wanted < 1 and case.way not in LOOPS:  # trainers stop by the progress of the run
                amounts = amounts | {-2: sum(amounts.values())}
                stopped = {self._machines[site].dataset for site in self._ended}
                others = set() if case.way == "non_iid" else dues.keys() - stopped - {-1}
                dues = {-2: wanted * sum(dues.values())} | {key: dues[key] for key in others}
                wanted = 1.0
            for dataset, due in dues.items():
                if amounts[dataset] + excused < (ENOUGH * wanted - self._overlap) * due:
                    share = amounts[dataset] / due
                    raise Broken(f"1: exit 0 with {share:.0%} of dataset {dataset}")
        elif code == SUSPENDED:
            if self._saw_end:
                raise Broken("a script's last lines have run, although the run is suspended")
            # A script that has quit looks like early stopping, until another runs to its end.
            has_new_cause = self._has_quit and not self._was_quit_known and 1.0 in self._ends
            # A stream only goes back to its lost work once its loop has ended.
            has_gap = case.loader == "stream" and self._has_lost_work_in_outage()
            if self._num_heals > has_gap and not has_new_cause:
                raise Broken("5: repeating the command doesn't complete the run")
            if not self._may_be_suspended():
                raise Broken("4: suspended, although every site has come in time")
        elif code == INCOMPLETE:
            # Slices that a loop has trained, and then lost, stay missed.
            lost = sum(
                len(self._steps[each][1]) * (1 - self._weights[each]) for each in self._in_outage
            )
            enough = ENOUGH * sum(self._due().values()) * self._share_wanted() - case.M * step
            may_miss = case.way == "sliced" and lost and sum(amounts.values()) + lost >= enough
            has_run_out = case.way not in LOOPS and self._seems_run_out
            if not (self._has("down") or may_miss or has_run_out):
                raise Broken("4: incomplete, although nobody has stopped it")
        else:
            raise Broken(f"exit {code}")

    @property
    def _overlap(self) -> float:
        """The share of the samples that slices may miss. Sorted batches of different sizes have no
        common order, so their slices are independent.
        """
        case, sizes = self._case, {each.batch_size for each in self._machines}
        has_no_common_order = case.way == "sliced" and case.sorts_batches and len(sizes) > 1
        return (1 - 1 / case.M) ** case.M if has_no_common_order else 0.0

    def _share_wanted(self) -> float:
        """Less than the config if scripts have stopped early, and no seat is missing."""
        case = self._case
        looks_whole = not case.is_countable and len(self._ends) == 1  # nothing says otherwise
        is_seat_missing = len({site % case.M for site in self._ended | self._saw_end}) < case.M
        if is_seat_missing and not looks_whole:
            return 1.0
        return 1.0 if case.is_countable and self._has_whole_end else min(self._ends, default=1.0)

    def _may_be_suspended(self) -> bool:
        case = self._case
        is_very_late = any(each.comes_s > MAX_HELD_S for each in case.machines)
        is_gone = self._has("lose", "replace") or self._has(
            "preempt", longer_than_s=0.9 * MAX_HELD_S
        )
        has_hung = self._has("pause", longer_than_s=MAX_HELD_S / 2)
        has_lost_loop = case.way in LOOPS and self._has_lost_work_in_outage()
        crashes = Counter(each.site for each in self._faults if each.kind in CRASHES)
        keeps_crashing = self._has_repeated_error or max(crashes.values(), default=0) >= 3
        is_faulty = bool(case.bug) or self._has_quit or keeps_crashing
        return any((is_faulty, is_very_late, is_gone, has_hung, self._was_alone, has_lost_loop))

    @property
    def _was_alone(self) -> bool:
        return self._has("cut", "syncer", longer_than_s=0.9 * MAX_ALONE_S)

    @property
    def _has_quit(self) -> bool:
        """A restarted loop may get to its stream's end before the step at which others stop."""
        has_stopped_alone = {self._case.stops_at, 1.0} <= self._ends
        return has_stopped_alone or any(each.quits_at in self._ends for each in self._case.machines)

    def _has_lost_work_in_outage(self) -> bool:
        return any(self._weights[step] < 1 for step in self._in_outage)

    def _check_numbers(self, status: Status, amounts: dict[int, float]) -> None:
        """Promise 7."""
        case, due = self._case, self._due()
        if not case.is_countable and (status["length"] != "unknown" or status["is_work_divided"]):
            raise Broken("7: a length that can't be counted is shown as known")
        if case.way == "rl_loop" and status["is_work_divided"]:
            raise Broken("7: duplicate work is shown as a speed-up")
        if status["length"] != "known" or case.way == "rl_loop" or status["outcome"] is None:
            return
        true = sum(amounts.values()) / sum(due.values())
        useful = sum(min(amounts[dataset], due[dataset]) for dataset in due) / sum(due.values())
        slack = 0.01 + self._first_samples() / sum(due.values())
        is_grown = case.way == "non_iid" and true > 1
        if status["share_trained"] > useful + slack and not is_grown:
            raise Broken(f"7: {status['share_trained']:.0%} is shown, but {useful:.0%} is merged")
        distinct = sum(min(each, due[key]) for key, each in self._useful(amounts).items())
        distinct = (distinct - self._lost_samples()) / sum(due.values())
        if status["share_trained"] < distinct - slack and case.way != "non_iid":
            raise Broken(f"7: only {status['share_trained']:.0%} is shown of {distinct:.0%}")

    def _num_lost(self) -> int:
        """How often a site may have lost its unmerged work."""
        case = self._case
        num_stops = max(self._num_heals, case.bug == "hangs")  # of all sites at once
        num_struck = sum(case.M if each.kind == "evaluate" else 1 for each in self._faults)
        return max(0, self._num_loops - case.M) + num_struck + num_stops * case.M

    def _lost_samples(self) -> int:
        """The samples that were only in some fragments then, and are trained again."""
        return 48 * UNMERGED_STEPS * self._num_lost()

    def _first_samples(self) -> int:
        """An unedited loop's first batches are drawn before it joins, or stay whole."""
        return self._num_loops * (3 + 2) * 48 if self._case.way in LOOPS else 0

    def _check_excess(self, amounts: dict[int, float], repeated: float, unheard: float) -> None:
        """Promises 2 and 3."""
        case, due = self._case, sum(self._due().values())
        slack: float = self._first_samples() + 48 * case.M + self._lost_samples()
        if case.way == "rl_loop":  # every site runs all of it
            slack += (case.M - 1) * due
        begins_again = case.way in LOOPS and self._has_begun_again and not case.is_countable
        if begins_again or case.way == "rl_loop":
            slack += self._before_last_loop  # only a loop that runs to its end shows the length
        ahead = 48 * case.M + min(unheard, UNHEARD_SHARE * due)
        if case.way in ("own", "non_iid"):
            ahead += 48 * H * (case.M - 1)  # a round at each faster site
        if case.way == "non_iid" and (
            self._num_lost() or any(m.comes_s > 5 for m in case.machines)
        ):
            ahead += self._before_last_loop  # late data makes up for what was trained without it
        if sum(amounts.values()) > due + slack + ahead:
            raise Broken(f"3: the run is {sum(amounts.values()) / due:.0%} of its config")
        if case.way in ("own", "non_iid"):
            slack += ahead
        if case.way in LEASED:  # other samples stand in for the reserves that stay unread
            slack += (1 - ENOUGH) * due
        if repeated > slack + self._overlap * due:
            raise Broken(f"2: {repeated / due:.0%} of the samples are trained twice")
