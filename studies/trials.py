"""The results that Atoll quotes to warn a short run, from the stored runs of two studies.

    python studies/trials.py    # prints the tables of src/atoll/core/quality.py

It takes the runs with Atoll's default recipe, equal sites, AdamW and no failures.
"""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean

from atoll.core.quality import Extent, Trial
from recipe import study as pre_training
from recipe.cases import Case, round_trial_cases, trial_cases
from same_config import study as fine_tuning
from same_config.tasks import EncoderWithSgd


def measured() -> Iterator[tuple[bool, dict[str, float], float]]:
    """Whether the model was new, a run's metrics, and its result in percent."""
    for run in (*fine_tuning.lengths(), *fine_tuning.sites()):
        if run.method == "default" and run.kind is not EncoderWithSgd:
            for seed, metrics in run.stored().items():
                yield False, metrics | {"sites": run.num_sites}, 100 * run.share(seed)
    for case in trial_cases():
        for metrics, percent in above_baseline(case):
            yield True, metrics | {"sites": case.num_sites}, percent


def above_baseline(case: Case) -> Iterator[tuple[dict[str, float], float]]:
    for seed, metrics in pre_training.RUNS.stored(case.name, "default").items():
        yield metrics, 100 * (metrics["score"] / pre_training.goal_of(case, seed) - 1)


def round_trials() -> dict[int, float]:
    return {
        H: round(fmean(percent for _, percent in above_baseline(case)), 1)
        for H, case in round_trial_cases().items()
    }


def trials() -> tuple[Trial, ...]:
    """Runs count as one trial if their rounds differ by less than a fifth."""
    results: dict[Extent, list[int]] = {}
    for is_new, metrics, percent in measured():
        sizes = (round(metrics[key]) for key in ("sites", "site_steps", "rounds"))
        extent = Extent(is_new, *sizes)
        same = (
            known
            for known in results
            if known[:2] == extent[:2] and known.covers(extent) and extent.covers(known)
        )
        results.setdefault(next(same, extent), []).append(round(percent))
    return tuple(Trial(extent, min(runs), max(runs)) for extent, runs in sorted(results.items()))


if __name__ == "__main__":
    rows = [f"    Trial(Extent{tuple(extent)}, {low}, {high})," for extent, low, high in trials()]
    print("TRIALS = (", *rows, ")", f"ROUND_TRIALS = {round_trials()}", sep="\n")
