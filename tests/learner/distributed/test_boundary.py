"""Cuts and installs in one process, with its real threads."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from atoll.learner.channel import Channel
from atoll.learner.distributed import setup
from atoll.learner.distributed.division import Division
from atoll.learner.distributed.model_access import ModelAccess
from atoll.learner.distributed.operations import Operations
from atoll.learner.distributed.ranks import Alone
from atoll.learner.distributed.split_model import Piece
from atoll.learner.distributed.storage import Storage
from atoll.learner.distributed.tasks import CutOperation, InstallOperation, Operation
from atoll.learner.distributed.weights import Weights
from atoll.learner.errors import DriverDiedError, JoinError
from atoll.tensors import Layout
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather
from atoll.tensors.published import TileUpdate, Update, Version
from atoll.tensors.tile_files import TileFile, packed
from tiled import values_in

LIMIT_S = 60.0


def mixed(device: str = "cpu") -> dict[str, Tensor]:
    return {
        "large": torch.zeros(40, 30, dtype=torch.bfloat16, device=device),
        "kernel": torch.zeros(8, 9, 3, 3, device=device).to(memory_format=torch.channels_last),
        "packed": torch.zeros(3, 8, 20, device=device)[:, 4:],
        "bias": torch.zeros(7, device=device),
    }


def access_to(tensors: Mapping[str, Tensor], layout: Layout) -> ModelAccess:
    weights = Weights(Piece(name, tensor) for name, tensor in tensors.items())
    return ModelAccess(Division(layout, [weights.boxes]), weights, Alone())


@contextmanager
def started(
    tensors: Mapping[str, Tensor] | nn.Module,
    folder: Path | None = None,
    run_id: str = "run",
    backup: Path | None = None,
) -> Iterator[Operations]:
    if isinstance(tensors, nn.Module):
        layout, tensors = Layout.from_module(tensors, 1), tensors_of(tensors)
    else:
        layout = replace(Layout.from_tensors(tensors, 1), tile_numel=256)
    access = access_to(tensors, layout)
    operations = setup.operations_for(Alone(), access, Channel(), Storage(folder, backup), run_id)
    operations.start()
    try:
        yield operations
    finally:
        operations.stop(LIMIT_S)


def install(
    operations: Operations, values: Tensor, rule: str = "set", version: int = 1
) -> InstallOperation:
    files = [TileFile.of("fp32", packed(tile, values)) for tile in operations.model.layout.tiles[0]]
    return InstallOperation(
        0, rule, Update(version, f"digest {version}", [*map(TileUpdate, files)])
    )


def at_one_boundary(operations: Operations, *ordered: Operation) -> None:
    for operation in ordered:
        operations.order(operation)
    until_s = time.monotonic() + LIMIT_S
    while len(operations.ready) < len(ordered):
        assert time.monotonic() < until_s
        time.sleep(0.001)
    operations.carry_out(len(ordered))


def sent(operations: Operations, cut: CutOperation) -> Tensor:
    return values_in(operations.model.layout.tiles[0], [e.body for e in cut.files.result(LIMIT_S)])


def holding(operations: Operations) -> Tensor:
    weights = operations.model.weights
    return gather(operations.model.layout, 0, dict(weights.named(weights.specs))).cpu()


def cut_and_keep(tensors: dict[str, Tensor]) -> None:
    """With small whole numbers, which every dtype holds exactly."""
    pointers = [each.data_ptr() for each in tensors.values()]
    with started(tensors) as operations:
        first = torch.randint(9, (operations.model.layout.numel,)).float()
        at_one_boundary(operations, install(operations, first))
        assert torch.equal(holding(operations), first)
        torch._foreach_add_(list(tensors.values()), 2)
        at_one_boundary(operations, cut := CutOperation(0, codec="fp32"))
        torch._foreach_add_(list(tensors.values()), 3)
        assert sent(operations, cut).unique().tolist() == [2], "later steps don't change a cut"
        at_one_boundary(
            operations, replace(install(operations, first + 10, "keep"), accepted=cut, scale=1.0)
        )
        assert torch.equal(holding(operations), first + 13)
        operations.settle()
        with operations.backup.use_published(operations.shard):
            assert torch.equal(holding(operations), first + 10)
        assert torch.equal(holding(operations), first + 13)
    assert pointers == [each.data_ptr() for each in tensors.values()]


def test_keep_works_in_place_in_any_dtype_and_memory_format() -> None:
    cut_and_keep(mixed())


def test_cut_at_an_install_has_no_work_and_the_buffers_from_before_it() -> None:
    model = nn.BatchNorm1d(4)
    model.register_buffer("scalar", torch.tensor(0.5))
    with started(model) as operations:
        at_one_boundary(
            operations,
            cut := CutOperation(0, codec="fp32"),
            install(operations, torch.full((17,), 0.25)),
        )
        found = [each.unique().tolist() for each in sent(operations, cut).split((8, 4, 4, 1))]
        assert found == [[0.0], [0.0], [1.0], [0.5]]
        assert holding(operations).unique().tolist() == [0.25]


def test_cut_before_a_prepared_install_builds_on_the_installed_version() -> None:
    with started(mixed()) as operations:
        ones = torch.ones(operations.model.layout.numel)
        at_one_boundary(operations, install(operations, ones))
        operations.order(cut := CutOperation(0, codec="fp32"))
        operations.order(install(operations, 5 * ones, "keep"))
        while len(operations.ready) < 2:
            time.sleep(0.001)
        operations.carry_out(1)
        assert not sent(operations, cut).any()


def test_more_jobs_than_rooms_take_turns() -> None:
    with started(mixed()) as operations:
        cuts = [CutOperation(0) for _ in range(3 * operations.model.pool.num_buffers)]
        for cut in cuts:
            operations.order(cut)
        while not operations.is_idle:
            assert len(operations.ready) <= operations.model.pool.num_buffers
            operations.carry_out(len(operations.ready))
            time.sleep(0.001)
        assert not any(sent(operations, cut).any() for cut in cuts)


def test_full_gpu_is_said_with_numbers(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: object, **__: object) -> None:
        raise torch.OutOfMemoryError

    tensors = {"w": torch.empty(1, 1).expand(25_000, 10_000)}
    access = access_to(tensors, Layout.from_tensors(tensors, 8))
    monkeypatch.setattr(torch, "zeros", full)
    with pytest.raises(JoinError, match=r"too full: Atoll needs 2 buffers of 0\.12 GB"):
        setup.operations_for(Alone(), access, Channel(), Storage())


@pytest.mark.parametrize("in_file", [False, True])
def test_own_values_survive_a_save_inside_an_evaluation(in_file: bool, tmp_path: Path) -> None:
    tensors = {"w": torch.zeros(1024)}
    with started(tensors, backup=tmp_path if in_file else None) as operations:
        at_one_boundary(operations, install(operations, torch.ones(1024)))
        operations.settle()
        tensors["w"] += 1
        with operations.backup.use_published(operations.shard):
            with operations.backup.use_published(operations.shard):
                pass
            assert (tensors["w"] == 1).all()
        assert (tensors["w"] == 2).all()


def test_second_block_that_outlasts_the_first_ends_with_what_was_shown() -> None:
    tensors = {"w": torch.full((1024,), 2.0)}
    with started(tensors) as operations, ExitStack() as first:
        with torch.inference_mode():
            first.enter_context(operations.backup.use_published(operations.shard))
        tensors["w"].fill_(7)  # a Trainer loads its best checkpoint
        with operations.backup.use_published(operations.shard):
            first.close()
            operations.backup.release()
            assert (tensors["w"] == 2).all(), "its own work is what it sends when it leaves"
        assert (tensors["w"] == 7).all()


@pytest.mark.parametrize(
    "harm", ["", "a bit", "its version", "cut off", "other run", "other model"]
)
def test_saved_shard_is_only_used_if_it_is_sound(
    harm: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "atoll")
    with started(mixed(), tmp_path) as operations:
        values = torch.randint(9, (operations.model.layout.numel,)).float()
        at_one_boundary(operations, install(operations, values, version=7))
    (path,) = tmp_path.iterdir()
    body = path.read_bytes()
    harmed = {"a bit": body[:-1] + b"\1", "its version": body.replace(b"[7,", b"[8,")}
    path.write_bytes(body[:-99] if harm == "cut off" else harmed.get(harm, body))
    tensors = mixed() | ({"bias": torch.zeros(8)} if harm == "other model" else {})
    with started(tensors, tmp_path, harm if harm == "other run" else "run") as operations:
        found = setup.saved_versions(Alone(), operations)
        assert found == ({} if harm else {0: Version(7, "digest 7")})
        assert ("downloading fragment 0 instead" in caplog.text) == bool(harm)
        with operations.backup.use_published(operations.shard):
            assert harm or torch.equal(holding(operations), values)


def test_dead_driver_raises_its_cause() -> None:
    channel = Channel()
    channel.raise_if_crashed()
    channel.die(RuntimeError("the dog ate it"))
    with pytest.raises(DriverDiedError, match="RuntimeError: the dog ate it") as caught:
        channel.raise_if_crashed()
    assert isinstance(caught.value.__cause__, RuntimeError)
