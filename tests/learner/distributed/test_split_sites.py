"""Sites that split one model in different ways, with real processes on CPUs.

tests/scenarios/test_split_models.py does the same with real trainers, under `atoll up`.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch

import atoll
from atoll.common.store.folder import FolderBlobs
from atoll.launcher.model.sources import from_store
from atoll.learner.distributed.copy_check import CHECKED_STEP
from atoll.learner.distributed.weights import Weights
from atoll.tensors import Layout
from learner.distributed.split_process import NUM_SAMPLES, Gated, fixed_inputs
from learner.distributed.test_together import Islands, islands

__all__ = ["islands"]  # a fixture
SITE = Path(__file__).with_name("split_process.py")


def start(islands: Islands, *hows: str) -> None:
    for how in hows:  # one after the other, so that the first one's order becomes the run's
        islands.start_each([str(SITE), str(islands.home), how, how], how, 2)
        islands.wait(f"{how} to join", (islands.home / f"{how}.joined").exists)
    islands.stop_file.touch()


@pytest.mark.slow
@pytest.mark.parametrize(
    "islands", [{"run": {"budget_tokens": 400 * NUM_SAMPLES}, "protocol": {"M": 3}}], indirect=True
)
def test_unlike_layouts_end_with_the_same_model(islands: Islands) -> None:
    hows = ["pipeline", "fsdp1", "packed"]
    start(islands, *hows)

    def learners() -> dict[str, Any]:
        return islands.status().get("learners", {})

    islands.wait("the last stage's loss", lambda: learners()["pipeline"]["figures"].get("loss"))
    seen = learners()
    islands.wait_for_all(hows)

    folder, model = islands.home / "runs" / "reef", Gated()
    untrained = float(model(fixed_inputs()).detach())
    model.load_state_dict(from_store(islands.invite, folder, FolderBlobs(folder)).tensors, False)
    unsplit = float(model(fixed_inputs()).detach())
    assert unsplit < untrained / 2
    for how, num_replicas in zip(hows, (1, 2, 1), strict=True):
        losses = [end["loss"] for end in islands.ends(how) if end["loss"] is not None]
        assert losses and losses == pytest.approx([unsplit] * len(losses), rel=1e-5)
        assert seen[how]["tokens"] <= seen[how]["step"] * NUM_SAMPLES * num_replicas, "counted once"


@pytest.mark.slow
def test_halves_that_begin_with_equal_values_are_stopped(islands: Islands) -> None:
    start(islands, "equal_halves")
    islands.wait("an error", lambda: islands.ends("equal_halves"))
    end, *_ = islands.ends("equal_halves")
    assert "has different values in the processes 0 and 1" in end["error"]
    assert CHECKED_STEP <= end["steps"] <= CHECKED_STEP + 3


@pytest.mark.slow
@pytest.mark.parametrize("islands", [{"run": {"budget_tokens": 80 * NUM_SAMPLES}}], indirect=True)
def test_copies_may_differ_in_their_last_bits_and_their_buffers(islands: Islands) -> None:
    start(islands, "last_bits")
    islands.wait_for_all(["last_bits"])
    for end in islands.ends("last_bits"):
        assert "error" not in end and end["steps"] > 2 * CHECKED_STEP


@pytest.mark.parametrize(
    ("place", "says"),
    [
        ({"whole_shape": (8, 4), "offset": (5, 0)}, "isn't inside the whole_shape"),
        ({"whole_shape": (32,)}, "isn't inside the whole_shape"),
        ({"whole_shape": (8, 4), "flat_start": 17}, "doesn't fit its shape"),
        ({"whole_shape": (8, 4), "shape": (8, 4)}, "doesn't fit its shape"),
        ({"whole_shape": (8, 4)}, "same piece of w twice"),
        ({"whole_shape": (9, 4), "offset": (4, 0)}, "differ in their whole_shape"),
    ],
)
def test_piece_that_does_not_fit_is_refused(place: dict[str, Any], says: str) -> None:
    first = atoll.Piece("w", torch.zeros(4, 4), whole_shape=(8, 4))
    with pytest.raises(ValueError, match=says):
        Weights([first, atoll.Piece("w", torch.zeros(4, 4), **place)])


@pytest.mark.slow
def test_list_that_leaves_out_a_trained_parameter_is_refused(islands: Islands) -> None:
    layer = torch.nn.Linear(4, 4)
    model = atoll.SplitModel([atoll.Piece("weight", layer.weight)])
    invite = str(islands.home / "run.invite")
    with pytest.raises(atoll.OptimizerError, match=r"shapes \(4,\): add an atoll.Piece"):
        atoll.join(model, torch.optim.SGD(layer.parameters()), invite=invite, name="ann")


def test_site_that_does_not_know_its_embeddings_gets_the_runs_layout() -> None:
    model = torch.nn.Sequential(torch.nn.Embedding(8, 4), torch.nn.Linear(4, 4))
    plain = Layout.from_tensors(dict(model.named_parameters()), 2)
    embedding = replace(plain.tensors[0], kind="embedding")
    run = Layout.from_specs([embedding, *plain.tensors[1:]], 2)
    assert plain != run and plain.comparable_to(run) == run and run.comparable_to(plain) == plain
