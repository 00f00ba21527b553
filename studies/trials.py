"""Which stored runs of two studies were bad, and which does Atoll warn about?

    python studies/trials.py    # compares them with the thresholds in src/atoll/core/quality.py

It takes the runs with Atoll's default recipe, equal sites, AdamW and no failures.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

from atoll.core.quality import Extent, short_run_warning
from recipe import study as pre_training
from recipe.cases import Case, round_trial_cases, trial_cases
from same_config import study as fine_tuning
from same_config.tasks import EncoderWithSgd, Lora

LEAST_GAIN, MOST_EXCESS_LOSS = 90, 5
"""A good result for a fine-tune and for a new model, in percent."""


def measured() -> Iterator[tuple[Extent, float]]:
    """Each run's size, and its result in percent: of one machine's gain, or above its loss."""

    def extent(metrics: dict[str, float], num_sites: int, is_new: bool, is_lora: bool) -> Extent:
        steps, rounds = round(metrics["site_steps"]), round(metrics["rounds"])
        return Extent(is_new, num_sites, steps, rounds, is_lora)

    for run in (*fine_tuning.lengths(), *fine_tuning.sites()):
        if run.method == "default" and run.kind is not EncoderWithSgd:
            for seed, metrics in run.stored().items():
                yield extent(metrics, run.num_sites, False, run.kind is Lora), 100 * run.share(seed)
    for case in trial_cases():
        for metrics, percent in above_baseline(case):
            yield extent(metrics, case.num_sites, True, False), percent


def is_good(extent: Extent, percent: float) -> bool:
    return round(percent) <= MOST_EXCESS_LOSS if extent.is_new_model else percent >= LEAST_GAIN


def above_baseline(case: Case) -> Iterator[tuple[dict[str, float], float]]:
    for seed, metrics in pre_training.RUNS.stored(case.name, "default").items():
        yield metrics, 100 * (metrics["score"] / pre_training.goal_of(case, seed) - 1)


def round_trials() -> dict[int, float]:
    return {
        H: round(fmean(percent for _, percent in above_baseline(case)), 1)
        for H, case in round_trial_cases().items()
    }


if __name__ == "__main__":
    for extent, percent in sorted(measured()):
        verdict = "good" if is_good(extent, percent) else "bad"
        warned = "warned" if short_run_warning(extent) else ""
        sizes = f"{extent.num_sites} sites, {extent.steps} steps, {extent.rounds} rounds"
        print(f"{extent.kind:15}{sizes:35}{percent:6.1f}%  {verdict:5}{warned}")
    print(f"ROUND_TRIALS = {round_trials()}")
