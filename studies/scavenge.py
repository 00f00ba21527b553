"""Scavenging: what extra compute is worth if it is only there for half of a run.

    python studies/scavenge.py

A run trains the first half of its tokens on its own learners. Then `extra` times as many learners
of the same kind join, and stay to the end. If that cost nothing, the training time would fall to
0.5 + 0.5 / (1 + extra).

Decoupled training is simulated with the real cores, from the first step to the end of the last
rounds. For comparison there is a formula for elastic data-parallel training. Its extra compute is
at other sites, so every step waits for an all-reduce between sites. In a ring of n = 1 + extra
equal sites, each link carries 2 (n - 1) / n times the gradients.
"""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass, replace
from functools import cache
from typing import Final

from atoll.core import events as ev
from atoll.core.reasons import ENDED
from atoll.core.settings import RunSettings
from atoll.simulator.network import Link, SiteSpec
from atoll.simulator.payload import Payload
from atoll.simulator.world import Conditions, World
from chips.fleet import ENDLESS_TOKENS, PROTOCOL, method_of
from chips.island import CHIPS
from harness import OTHERS, OURS, PALE, parser_of, picture, write_results

PUBLISHED: Final = {0.0: 1.0, 0.25: 0.90, 0.5: 0.83, 1.0: 0.75, 3.0: 0.62}
"""Training time of Decoupled DiLoCo by extra compute."""
PUBLISHED_ELASTIC: Final = {0.0: 1.0, 0.25: 1.07, 0.5: 1.09, 1.0: 1.02, 3.0: 0.80}
"""The same for elastic data-parallel training."""
OWN_LEARNERS: Final = 8
NUM_FRAGMENTS: Final = 8
NUM_STEPS: Final = 480
"""Steps of each learner without extra compute: two hours."""
GRADIENT_STEPS: Final = 1.05
"""Time to send all gradients once between two sites, in steps. Fitted to the elastic row."""
SMALLEST_PACE: Final = 0.01
"""If the extra compute isn't a whole number of learners, a rest below this share is left out."""
TOKENS_PER_STEP: Final = 1000


@dataclass(frozen=True)
class Scavenged:
    """Training times, as shares of the time without extra compute."""

    extra: float
    ours: float
    ideal: float
    published: float
    elastic: float
    elastic_published: float


def main() -> None:
    arguments = parser_of(__doc__).parse_args()
    results = []
    print("extra  decoupled  ideal  published  elastic (formula)  published")
    for extra in PUBLISHED:
        each = scavenge(extra)
        results.append(each)
        print(
            f"{extra:+5.0%} {each.ours:10.3f} {each.ideal:6.3f} {each.published:10.2f}"
            f" {each.elastic:18.3f} {each.elastic_published:10.2f}",
            flush=True,
        )
    if arguments.write:
        write_results("scavenge", {"rows": [asdict(each) for each in results]})
        draw(results)


def scavenge(extra: float) -> Scavenged:
    """Compare the training times if `extra` times the compute joins after half of the tokens."""
    ours = training_time_s(extra) / training_time_s(0.0)
    published = PUBLISHED[extra], PUBLISHED_ELASTIC[extra]
    return Scavenged(extra, ours, ideal(extra), published[0], elastic(extra), published[1])


def ideal(extra: float) -> float:
    """Half of the work at the old pace, half at the new."""
    return 0.5 + 0.5 / (1 + extra)


def elastic(extra: float) -> float:
    """Data-parallel over all sites: as ideal, but steps wait for gradients between sites."""
    slower = 1 + GRADIENT_STEPS * 2 * extra / (1 + extra)
    return 0.5 + 0.5 * slower / (1 + extra)


@cache
def training_time_s(extra: float) -> float:
    """The time from the first step to the end of the last rounds, simulated with the cores."""
    budget = NUM_STEPS * OWN_LEARNERS * TOKENS_PER_STEP
    protocol = method_of("decoupled", OWN_LEARNERS, NUM_FRAGMENTS, CHIPS.step_s).protocol
    link = Link(PROTOCOL.control_s, bulk_s=PROTOCOL.transfer_s / protocol.P)
    own = [_island(f"own-{number:03}", 1.0, link) for number in range(OWN_LEARNERS)]
    others = [
        replace(_island(f"extra-{number:03}", pace, link), joins_at_s=math.inf)
        for number, pace in enumerate(paces_of_extra(extra))
    ]
    run = RunSettings("scavenge", "layout", ENDLESS_TOKENS)
    conditions = Conditions(merge_s=PROTOCOL.merge_s, check=False)
    world = World(protocol, run, own + others, conditions, Payload(TOKENS_PER_STEP))
    state, limit_s = world.syncer.core.state, 3 * NUM_STEPS * CHIPS.step_s
    half = world.run_until(lambda: state.trained_tokens >= budget / 2, limit_s)
    assert half, "half of the budget was not reached"
    for island in others:
        world.learners[island.name].start()
    # Training times are compared at equal trained tokens; the run's own budget is of merged ones.
    assert world.run_until(lambda: state.trained_tokens >= budget, limit_s), (
        "the budget was not trained"
    )
    world.syncer.tell(ev.StopAsked("the budget is trained"))
    assert world.run_until(lambda: state.phase == ENDED, limit_s), "the run did not end"
    return world.clock.now_s


def paces_of_extra(extra: float) -> list[float]:
    """Full speed for whole learners, and one slower learner for the rest."""
    whole = math.floor(extra * OWN_LEARNERS + SMALLEST_PACE)
    rest = extra * OWN_LEARNERS - whole
    return [1.0] * whole + ([rest] if rest > SMALLEST_PACE else [])


def _island(name: str, pace: float, link: Link) -> SiteSpec:
    return SiteSpec(name, CHIPS.step_s / pace, CHIPS.step_jitter, link)


def draw(results: list[Scavenged]) -> None:
    """Draw the training times, and the formulas as lines."""
    with picture("scavenge", (8.0, 4.8)) as figure:
        axes = figure.subplots()
        most = max(PUBLISHED)
        extras = [most * n / 120 for n in range(121)]
        percent = [100 * extra for extra in extras]
        axes.plot(percent, [elastic(x) for x in extras], color=OTHERS, linewidth=2, alpha=0.5)
        axes.plot(percent, [ideal(x) for x in extras], color=OURS, linewidth=2, alpha=0.4)
        for published, colour in ((PUBLISHED, OURS), (PUBLISHED_ELASTIC, OTHERS)):
            points = [100 * extra for extra in published]
            look = {"facecolors": "none", "edgecolors": colour, "s": 110, "linewidths": 1.6}
            axes.scatter(points, list(published.values()), **look)
        axes.scatter(
            [100 * each.extra for each in results], [e.ours for e in results], color=OURS, s=30
        )
        places = (0.55 * most, 0.55 * most)
        words = ("elastic data-parallel (formula)", "Decoupled (dots: simulated; line: ideal)")
        for extra, name, of, colour, up in (
            (places[0], words[0], elastic, OTHERS, 10),
            (places[1], words[1], ideal, OURS, 10),
        ):
            at = (100 * extra, of(extra))
            axes.annotate(name, at, (4, up), textcoords="offset points", color=colour)
        axes.axhline(1, color=PALE, linewidth=1, zorder=0)
        axes.set_ylim(0.5, 1.15)
        axes.set_xlabel("extra compute during the second half of the work, %")
        axes.set_ylabel("training time / time without")
        axes.set_title("Compute that comes half-way (rings: published)", loc="left", fontsize=13)
        axes.grid(alpha=0.25)


if __name__ == "__main__":
    main()
