"""Plays a case as its user would: `atoll up`, and after a suspension the same command again."""

from __future__ import annotations

import random
from dataclasses import dataclass, replace
from typing import cast

from atoll.common.observe.status import Status
from atoll.common.protocol.site import MISTAKE
from atoll.core import events as ev
from atoll.core.effects import Effect, Merge, Over, Persist
from atoll.core.plans import Plan
from atoll.core.received import NOTHING, Received
from atoll.core.settings import ProtocolSettings, RunSettings
from atoll.core.syncer.causes import causes_of
from atoll.launcher.actions import Fail, Observation, PartAction
from atoll.launcher.config.sites import SYNCER, SiteTable
from atoll.launcher.core import EXIT_CODES, LaunchCore
from atoll.launcher.known_run import KnownRun
from atoll.launcher.node.part import Part, PartState
from atoll.launcher.what_to_start import parts_to_start, unreported_finishes, without_finished_sites
from atoll.simulator.network import SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.world import Conditions, World
from contract.cases import FOR_EVER_S, MAX_HELD_S, Case, Fault, H
from contract.oracle import Broken, Oracle
from contract.sites import LOAD_S, POLL_S, Site

P = 2
LONGEST_S = 40 * MAX_HELD_S
"""`atoll up` may wait for ever for sites that are all in a queue, but no case does."""
SYNCER_PART = Part("r", SiteTable(name=SYNCER, on="here"))


class Scripts(Payload):
    world: JobWorld

    def plan(self, learner: str) -> Plan:
        return self.world.sites[learner].plan

    def received(self, learner: str) -> Received:
        loader = self.world.sites[learner].loader
        return loader.received if loader else NOTHING

    def merge(self, order: Merge, bodies: dict[str, bytes]) -> str:
        for term in order.terms:
            work = term.pseudo_gradient
            for step in range(work.at_step - work.steps + 1, work.at_step + 1):
                self.world.oracle.merged((term.learner, work.id.incarnation, step), term.counts / P)
        return super().merge(order, bodies)


class JobWorld(World):
    """The run, and its user. Site n + M is the machine that would replace site n."""

    node_type = Site

    def __init__(self, case: Case, names: list[str]) -> None:
        self.case, self.names, self.bug = case, names, case.bug
        self.machines = [*case.machines, *(replace(each, comes_s=0.0) for each in case.machines)]
        self.listed, self.faults = names[: case.M], list(case.faults)
        # Fewer fragments, steps and beats than usual make it quick. The time limits are the usual.
        settings = ProtocolSettings(M=case.M, P=P, H=H, beat_s=15.0, silence_s=45.0)
        steps = case.steps_of(case.machines[0]) * case.has_steps_option
        run = RunSettings("r", "layout", budget_steps=steps, data=case.data)
        islands = [SiteSpec(name, joins_at_s=10 * FOR_EVER_S) for name in names]
        scripts = Scripts()
        super().__init__(settings, run, islands, Conditions(case.seed, check=False), scripts)
        scripts.world, self.sites = self, cast(dict[str, Site], self.learners)
        self.oracle = Oracle(case, self.machines, self.clock)
        self._status: tuple[tuple[int, bool], Status] = (-1, False), {}
        self._wants_up = False
        for fault in case.faults:
            self.clock.at(fault.at_s, lambda fault=fault: self._strike(fault))  # type: ignore[misc]

    def status(self) -> Status:
        """As much as `atoll up` and the nodes read."""
        core = self.syncer.core
        if self._status[0] != (key := (self.counts.events, self.syncer.alive)):
            missing = causes_of(core.state, {}, self.clock.now_s, str)["missing"]
            members = core.state.roster.everybody()
            learners = {each.name: {"process": each.process, "step": each.step} for each in members}
            more = {"missing": missing, "learners": learners, "health": {"state": "", "why": ""}}
            self._status = key, cast(Status, {**core.status(), **more})
        return self._status[1]

    # ------------------------------------------------------------ bad luck

    def _strike(self, fault: Fault) -> None:
        if fault not in self.faults:
            return
        self.oracle.struck(fault)
        site = self.sites[self.listed[fault.site]]
        match fault.kind:
            case "kill":
                site.sigkill()
            case "error" | "caught_error":
                site.fail(is_caught=fault.kind == "caught_error")
            case "preempt":
                site.preempt(fault.for_s)
            case "lose":
                site.lose()
            case "replace":
                site.lose()
                self.clock.after(fault.for_s, lambda: self._replace(fault))
            case "cut":
                site.cut_link()
                self.clock.after(fault.for_s, site.restore_link)
            case "syncer":
                self.syncer.kill()
                self.clock.after(fault.for_s, self.syncer.start)
            case "evaluate" | "pause":
                for each in self.sites.values():
                    each.evaluate_for(fault.for_s, shows_life=fault.kind == "evaluate")
            case "down":
                self.syncer.tell(ev.StopAsked("stopped by the operator"))

    def _replace(self, fault: Fault) -> None:
        if fault in self.faults:
            self.listed[fault.site], self._wants_up = self.names[fault.site + self.case.M], True

    def heal(self, dice: random.Random) -> None:
        """Do what the message says. The syncer may have exited meanwhile."""
        self.faults, self.bug = [], None
        self.oracle.healed()
        for number, name in enumerate(self.listed):
            site = self.sites[name]
            if site.is_lost and dice.random() < 0.5:
                self.listed[number] = self.names[number + self.case.M]
        for site in self.sites.values():
            site.machine = replace(site.machine, comes_s=0.0, quits_at=0.0)
            site.restore_link()
            if site.state.is_active:  # its machine is ready at last
                site.launch(self.clock.now_s + 3 * LOAD_S)
        was = self.status()["phase"] if self.syncer.alive else None
        if dice.random() < 0.5:
            self.syncer.kill()
        self.syncer.start()
        if was == "suspended" and self.status()["phase"] != was:
            raise Broken("a restart of the syncer has lifted the suspension")

    # ------------------------------------------------------------ atoll up

    def up(self) -> int:
        """Follow `launcher/up.py`, and return the exit code."""
        while not self.syncer.alive:
            self.run_for(POLL_S)
        self._wants_up = False
        parts = {SYNCER: SYNCER_PART} | {name: self.sites[name].part for name in self.listed}
        core = LaunchCore(KnownRun(parts, is_new=False))
        core.handle(self._look(core))
        if not core.known.has_ended:
            self._start_sites(core)
        until_s = self.clock.now_s + LONGEST_S
        while core.stage != "over":
            self.run_for(POLL_S)
            self.oracle.check_idle(any(site.alive for site in self.sites.values()))
            if self._wants_up:
                return self.up()
            if self.clock.now_s > until_s:
                raise Broken("`up` waits for ever")
            for action in core.handle(self._look(core)):
                if isinstance(action, Fail):
                    return MISTAKE
                if isinstance(action, PartAction):
                    self._carry_out(action)
        return EXIT_CODES[core.outcome]

    def _start_sites(self, core: LaunchCore) -> None:
        has_own_data = len({self.sites[name].plan.job.data.source for name in self.listed}) > 1
        due = parts_to_start(core.known)
        for action in unreported_finishes(core.known, due):
            self._carry_out(action)
        if due or core.known.is_suspended:
            self.syncer.tell(ev.SitesListed(tuple(self.listed), has_own_data))
        for name in sorted({*self.names} - {*self.listed}):
            self.sites[name].lose()
            self.syncer.tell(ev.RetireAsked(name))
        core.known.status = self.status()
        for part in without_finished_sites(core.known, due):
            site = self.sites[part.name]
            site.is_lost = False
            site.launch(
                max(site.machine.comes_s, self.clock.now_s + LOAD_S * bool(self.clock.now_s))
            )
            core.known.started.append(part.name)
            core.known.states[part.name] = site.state
        core.await_sites(self.clock.now_s)
        core.stage, core.awaited_sites = "following", {}  # or a site that is lost at once ends `up`

    def _look(self, core: LaunchCore) -> Observation:
        states = {name: self.sites[name].state for name in core.known.sites}
        states[SYNCER] = PartState("running", SYNCER_PART.stamp)
        if self.syncer.alive:
            return Observation(self.clock.now_s, self.status(), "", {"here": states})
        return Observation(self.clock.now_s, core.known.status, "no answer", {"here": states})

    def _carry_out(self, action: PartAction) -> None:
        site = self.sites[action.name]
        if action.verb == "stop":
            site.lose()
        elif action.verb == "finish":
            self.syncer.tell(ev.Finished(site.name, site.node.finished_steps or 0))
        elif action.verb == "give_up":
            self.syncer.tell(ev.GaveUp(site.name))


@dataclass(frozen=True)
class Played:
    seed: int
    way: str
    codes: tuple[int, ...]
    broken: str = ""
    """The promise that the run has broken, if any."""


def _tell_story(party: str, now_s: float, event: object, effects: list[Effect]) -> None:
    for effect in effects:
        if isinstance(effect, Persist) and effect.kind not in ("lease", "read", "seat"):
            fields = {key: value for key, value in effect.fields if key != "plan"}
            print(f"{now_s:7.0f} s  {effect.kind} {fields}")
        elif isinstance(effect, Over):
            print(f"{now_s:7.0f} s  {party} stops: {effect.reason}")


def play_with(case: Case, names: list[str], tells_story: bool = False) -> Played:
    world, codes = JobWorld(case, names), []
    if tells_story:
        print(f"the sites are called {names}")
        world.recorders.append(_tell_story)
    try:
        codes.append(world.up())
        world.oracle.judge(codes[-1], world.status())
        while codes[-1] == EXIT_CODES["suspended"]:  # the oracle ends this if it doesn't help
            world.heal(random.Random(case.seed))
            codes.append(world.up())
            world.oracle.judge(codes[-1], world.status())
    except Broken as broken:
        return Played(case.seed, case.way, tuple(codes), str(broken))
    return Played(case.seed, case.way, tuple(codes))


def play(case: Case, tells_story: bool = False, is_once: bool = False) -> Played:
    """Play a case twice, the second time with the sites' names in the opposite order."""
    names = random.Random(case.seed).sample("abcdefgh", 2 * case.M)
    mirrored = [chr(ord("a") + ord("h") - ord(name)) for name in names]
    first = play_with(case, names, tells_story)
    if is_once or first.broken or case.M == 1:
        return first
    second = play_with(case, mirrored, tells_story)
    if not second.broken and first.codes != second.codes:
        return replace(first, broken=f"with other names, `up` exits with {second.codes}")
    return second
