"""What it costs if four of eight learners are 18 % slower, under three rules.

    python studies/mixed.py

* K = all: every merge waits for all learners, so all train at the pace of the slowest.
* K = 1 without grace: a merge takes the learners that are in. The others come with a later one.
* K = 1 with grace: a merge waits for the others, as long as the overlap allows.

Goodput is the share of chip time whose work was merged. It is that of the faster half, because only
they ever wait. Nothing fails here.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, replace
from typing import Final

from atoll.core.settings import RunSettings
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.world import Conditions
from chips.fleet import (
    ENDLESS_TOKENS,
    PROTOCOL,
    TOKENS_PER_SLICE,
    ChipNode,
    ChipWorld,
    Method,
    method_of,
)
from chips.island import CHIPS, ChipIsland, Site, elastic_island
from harness import OURS, PALE, parser_of, picture, write_results

LEARNERS: Final = 8
SLOWER: Final = 0.18
PUBLISHED: Final = {"all": 0.84, "one": 1.0, "grace": 1.0}
RULES: Final = {"all": "K = all", "one": "K = 1, no grace", "grace": "K = 1 with grace"}
NUM_FRAGMENTS: Final = 8
WARM_UP_STEPS: Final = 72
MEASURED_STEPS: Final = 240
NO_GRACE: Final = 1e-9


@dataclass(frozen=True, slots=True)
class Mixed:
    """The results for one rule, as shares from 0 to 1."""

    rule: str
    goodput: float
    goodput_all: float
    """The goodput of all learners, including the slower ones."""
    participation: float
    merges: int


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    results = [of_rule(rule) for rule in RULES]
    print("rule              goodput of the faster half  published  of all  participation")
    for each in results:
        print(
            f"{RULES[each.rule]:17} {each.goodput:26.1%} {PUBLISHED[each.rule]:10.0%} "
            f"{each.goodput_all:7.1%} {each.participation:14.1%}"
        )
    if arguments.write:
        write_results("mixed", {"rows": [asdict(each) for each in results]})
        draw(results)


def of_rule(rule: str) -> Mixed:
    """Simulate one rule with the real cores."""
    world = _world(method_of_rule(rule, LEARNERS))
    fast, slow = world.nodes[: LEARNERS // 2], world.nodes[LEARNERS // 2 :]
    tally = world.syncer.core.state.tally
    longest_s = CHIPS.step_s * (1 + SLOWER)
    world.run_for(WARM_UP_STEPS * longest_s)
    before = [_merged_s(nodes) for nodes in (fast, slow)]
    counts = (tally.learners_merged, tally.learners_live, tally.merges)
    span_s = MEASURED_STEPS * longest_s
    world.run_for(span_s)
    shares = [
        (_merged_s(nodes) - merged_s) / (span_s * len(nodes))
        for nodes, merged_s in zip((fast, slow), before, strict=True)
    ]
    return Mixed(
        rule,
        min(1.0, shares[0]),
        min(1.0, (shares[0] + shares[1]) / 2),
        min(1.0, (tally.learners_merged - counts[0]) / (tally.learners_live - counts[1])),
        tally.merges - counts[2],
    )


def method_of_rule(rule: str, M: int) -> Method:
    """The settings of the cores for a rule."""
    if rule == "all":
        return method_of("streaming", M, NUM_FRAGMENTS, CHIPS.step_s)
    method = method_of("decoupled", M, NUM_FRAGMENTS, CHIPS.step_s)
    if rule == "grace":
        return method
    return replace(method, protocol=replace(method.protocol, gamma=NO_GRACE, min_token_share=0.0))


def _world(method: Method) -> ChipWorld:
    step_s, half = CHIPS.step_s, LEARNERS // 2
    link = Link(PROTOCOL.control_s, bulk_s=PROTOCOL.transfer_s / method.protocol.P)
    islands = [
        SiteSpec(
            f"island-{number:03}",
            step_s * (1 + SLOWER if number >= half else 1.0),
            CHIPS.step_jitter,
            link,
            step_s * number / LEARNERS,
        )
        for number in range(LEARNERS)
    ]
    run = RunSettings("mixed", "layout", ENDLESS_TOKENS)
    conditions = Conditions(merge_s=PROTOCOL.merge_s, check=False)
    chips: dict[str, ChipIsland] = {
        each.name: elastic_island(Site(1, 1e12, each.name), CHIPS) for each in islands
    }
    return ChipWorld(method, run, islands, conditions, chips)


def _merged_s(nodes: list[ChipNode]) -> float:
    """Chip time whose work was merged, the mean over the fragments."""
    merged_s = 0.0
    for node in nodes:
        holdings = node.core.state.holdings
        merged = sum(each.ledger.merged for each in holdings) / len(holdings)
        merged_s += merged / TOKENS_PER_SLICE * node.spec.step_s
    return merged_s


def draw(results: list[Mixed]) -> None:
    """Draw the goodput of the faster half, and the participation."""
    with picture("mixed", (8.0, 4.4)) as figure:
        axes = figure.subplots()
        kinds = {
            "goodput of the faster half": (OURS, -0.2, [each.goodput for each in results]),
            "learners merged / live": (PALE, 0.2, [each.participation for each in results]),
        }
        for label, (colour, offset, shares) in kinds.items():
            places = [place + offset for place in range(len(results))]
            heights = [100 * share for share in shares]
            axes.bar(places, heights, width=0.38, color=colour, label=label)
            for place, height in zip(places, heights, strict=True):
                axes.text(place, height + 2, f"{height:.1f}", ha="center")
        for place, each in enumerate(results):
            height = 100 * PUBLISHED[each.rule]
            label = "published" if place == 0 else ""
            axes.plot([place - 0.4, place], [height] * 2, color="black", ls=":", label=label)
        axes.set_xticks(range(len(results)), [RULES[each.rule] for each in results])
        axes.tick_params(axis="x", length=0)
        axes.set_ylim(0, 128)
        axes.set_yticks(range(0, 101, 25))
        axes.set_ylabel("%")
        axes.legend(frameon=False, ncols=3, loc="upper left")
        title = f"{LEARNERS} learners, half of them {100 * SLOWER:g} % slower"
        axes.set_title(title, loc="left", fontsize=13)


if __name__ == "__main__":
    main()
