"""Real learners that train before version 0 is saved. The run's result is known exactly."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from atoll.common.store.log.chain import Stored
from atoll.common.store.log.reader import blobs_of
from atoll.common.syncer_client import ask_to_stop
from atoll.core.states import INITIAL
from atoll.learner.errors import LearnerOverError
from atoll.syncer.api.commits import CommitHandler
from atoll.syncer.service import SyncerService
from atoll.tensors.tiles import TILE_NUMEL
from syncer.client import RUN, operators_invite, serving
from syncer.merger import counting
from syncer.merger.counting import FIRST, LIMIT_S, STEP, Counter


@pytest.fixture
def may_save(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """No fragment of version 0 is saved until this is set."""
    event, save = threading.Event(), CommitHandler._log_initial

    def held_back(handler: CommitHandler, fragment: int, stored: Stored) -> bool:
        event.wait(LIMIT_S)
        return save(handler, fragment, stored)

    monkeypatch.setattr(CommitHandler, "_log_initial", held_back)
    monkeypatch.setattr("atoll.core.learner.start.WAIT_S", 0.2)
    return event


@pytest.fixture
def service(tmp_path: Path, may_save: threading.Event) -> Iterator[SyncerService]:
    settings = replace(counting.settings(), tile_numel=TILE_NUMEL)
    with serving(tmp_path, settings, new=True) as running:
        yield running
        may_save.set()


@pytest.mark.parametrize("limit_s", [None, LIMIT_S], ids=["by itself", "with a limit"])
def test_loop_that_ends_before_version_0_is_saved_has_every_step_merged_once(
    service: SyncerService, may_save: threading.Event, tmp_path: Path, limit_s: float | None
) -> None:
    counter = Counter(operators_invite(service.address.port))
    counter.train_until(lambda: counter.num_steps == 5, "steps")
    assert service.driver.phase == INITIAL
    with counter.learner.merged():
        assert torch.all(counter.model.get_parameter("0.weight") > FIRST), (
            "evaluations see its training"
        )
    # The second fragment is only read after this, so it has to come from the shard.
    threading.Timer(0.3, may_save.set).start()
    counter.learner.close(limit_s)
    counter.finish(blobs_of(tmp_path, RUN))


def test_site_with_other_weights_gets_the_runs(
    service: SyncerService, may_save: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = Counter(operators_invite(service.address.port))
    with first.learner:
        first.train_until(lambda: first.num_steps == 5, "steps")
        may_save.set()
        first.train(1)
        monkeypatch.setattr(counting, "FIRST", 2 * FIRST)
        other = Counter(first.invite, "b")
        with other.learner:
            most = FIRST + STEP * first.num_steps
            for weight in other.model.parameters():
                assert FIRST <= weight.min() == weight.max() <= most


def test_site_that_trains_fails_if_the_run_is_stopped_before_version_0_is_saved(
    service: SyncerService,
) -> None:
    counter = Counter(operators_invite(service.address.port))
    counter.train_until(lambda: counter.num_steps == 2, "steps")
    ask_to_stop(counter.invite)
    with pytest.raises(LearnerOverError, match="has no model"), counter.learner:
        counter.train_until(lambda: False, "the end")
