"""Cuts and installs with real tensors, and the mailbox between loop and driver."""

from __future__ import annotations

import threading
from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn

from atoll.core.ids import CutId
from atoll.learner.driver import Mailbox
from atoll.learner.errors import DriverDiedError
from atoll.learner.model_access import Accepted, CutJob, InstallJob, ModelAccess, Received
from atoll.tensors import Layout
from atoll.tensors.codecs import decode, encode
from atoll.tensors.describe import tensors_of
from atoll.tensors.flat import gather, scatter_
from atoll.tensors.published import Published
from atoll.tensors.settings import Codec
from atoll.tensors.tile_files import TileFile, packed
from tiled import first_version, values_in

SHAPES = {"first.weight": (33, 7), "first.bias": (33,), "second.weight": (5, 33)}


def random_tensors(dtype: torch.dtype = torch.float32, seed: int = 0) -> dict[str, Tensor]:
    dice = torch.Generator().manual_seed(seed)
    return {n: torch.randn(s, generator=dice).to(dtype) for n, s in SHAPES.items()}


def island(dtype: torch.dtype = torch.float32) -> ModelAccess:
    tensors = random_tensors(dtype)
    made = ModelAccess(Layout.from_tensors(tensors, 2), tensors)
    made.prepare()
    return made


def flat(numel: int, seed: int) -> Tensor:
    return torch.randn(numel, generator=torch.Generator().manual_seed(seed))


def numel_of(made: ModelAccess, fragment: int = 0) -> int:
    return made.layout.fragments[fragment].numel


def install(made: ModelAccess, version: Published, received: Received, fragment: int = 0) -> None:
    job = InstallJob(fragment, version, received)
    assert made.carry_out([job]).installs == (job,)


def train(made: ModelAccess, seed: int, size: float = 0.01) -> None:
    for place, tensor in enumerate(made.tensors.values()):
        dice = torch.Generator().manual_seed(100 * seed + place)
        tensor += (size * torch.randn(tensor.shape, generator=dice)).to(tensor.dtype)


def holding(made: ModelAccess, fragment: int = 0) -> Tensor:
    return gather(made.layout, fragment, made.tensors).clone()


# ---------------------------------------------------------------- receipt


def test_set_copies_the_published_values_in_place() -> None:
    made = island()
    pointers = {n: t.data_ptr() for n, t in made.tensors.items()}
    other = holding(made, 1)
    version = first_version(flat(numel_of(made), 1))
    install(made, version, Received("set", version.values))
    assert torch.equal(holding(made), version.values)
    assert torch.equal(holding(made, 1), other), "other fragments are not touched"
    assert pointers == {n: t.data_ptr() for n, t in made.tensors.items()}


@pytest.mark.parametrize("codec", ["fp32", "bf16", "int4"])
@pytest.mark.parametrize("merged", [True, False])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_keep_follows_the_formula_exactly(codec: Codec, merged: bool, dtype: torch.dtype) -> None:
    made = island(dtype)
    n = numel_of(made)
    held = first_version(flat(n, 1))
    install(made, held, Received("set", held.values))
    base = holding(made)
    train(made, 1)
    accepted = decode(codec, encode(codec, holding(made) - base), n)
    train(made, 2)
    now = holding(made)
    newer = first_version(held.values + 0.1 * flat(n, 2))
    install(made, newer, Received("keep", newer.values, held.values, accepted if merged else None))
    kept = (now - base) - accepted if merged else now - base
    expected = (newer.values + kept).to(dtype).to(torch.float32)
    assert torch.equal(holding(made), expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_keep_without_later_work_gives_the_published_values(dtype: torch.dtype) -> None:
    made = island(dtype)
    n = numel_of(made)
    held, newer = first_version(flat(n, 1)), first_version(flat(n, 2))
    install(made, held, Received("set", held.values))
    base = holding(made)
    train(made, 1)
    accepted = decode("fp32", encode("fp32", holding(made) - base), n)
    install(made, newer, Received("keep", newer.values, base, accepted))
    assert torch.equal(holding(made), newer.values.to(dtype).to(torch.float32))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("rule", ["set", "keep"])
def test_buffers_are_replaced_on_install_and_sent_as_measured(
    rule: str, dtype: torch.dtype
) -> None:
    """If a variance falls, its change must not be added to a version in which it has fallen too."""
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).to(dtype)
    layout = Layout.from_module(model, 1)
    made = ModelAccess(layout, tensors_of(model))
    made.prepare()
    norm = model[1]
    assert isinstance(norm, nn.BatchNorm1d) and norm.running_var is not None
    held = Published(1, torch.full((layout.numel,), 0.99), "")
    install(made, held, Received("set", held.values))
    norm.running_var.fill_(0.01)
    norm.running_var[0] = 0.99  # as far as this island can hold it: nothing was measured
    (taken,) = made.carry_out([CutJob(0, CutId("ann", 1, 1))]).cuts
    handed_in = made.to_upload(layout.tiles[0][-1], taken.staging.values(), held.values)[256:260]
    assert torch.equal(handed_in[0], held.values[0])
    assert torch.equal(handed_in[1:], norm.running_var[1:].float())
    published = torch.full((layout.numel,), 0.02)
    install(made, first_version(published), Received(rule, published, held.values))
    assert torch.equal(norm.running_var, torch.full((4,), 0.02, dtype=dtype))
    assert torch.equal(norm.weight, norm.running_var), (
        "nothing was trained since: keep adds nothing"
    )


def test_cut_at_an_install_has_the_buffers_from_before_it() -> None:
    model = nn.BatchNorm1d(4)
    model.register_buffer("scalar", torch.tensor(0.5))
    layout = Layout.from_module(model, 1)
    made = ModelAccess(layout, tensors_of(model))
    made.prepare()
    version = first_version(torch.full((layout.numel,), 0.25))
    jobs = [
        CutJob(0, CutId("ann", 1, 1)),
        InstallJob(0, version, Received("set", version.values)),
    ]
    (taken,) = made.carry_out(jobs).cuts
    parameters, *buffers = taken.staging.values().split((8, 4, 4, 1))
    assert torch.equal(parameters, version.values[:8])
    assert [each.unique().tolist() for each in buffers] == [[0.0], [1.0], [0.5]]
    assert all(torch.equal(each, torch.full_like(each, 0.25)) for each in made.tensors.values())


@pytest.mark.parametrize("scale", [1.0, 0.5])
def test_keep_works_tile_by_tile_in_any_dtype_and_memory_format(scale: float) -> None:
    tensors = {
        "large": torch.zeros(40, 30, dtype=torch.bfloat16),
        "kernel": torch.zeros(8, 9, 3, 3).to(memory_format=torch.channels_last),
        "bias": torch.zeros(7),
    }
    layout = replace(Layout.from_tensors(tensors, 1), tile_numel=256)
    made, tiles, n = ModelAccess(layout, tensors), layout.tiles[0], layout.numel
    held, newer = first_version(flat(n, 1)), first_version(flat(n, 2))
    install(made, held, Received("set", held.values))
    base = holding(made)
    train(made, 1)
    files = [TileFile.of("int4", packed(tile, holding(made) - base)) for tile in tiles]
    train(made, 2)
    accepted = values_in(tiles, [each.body for each in files]) * scale
    expected = {name: tensor.clone() for name, tensor in tensors.items()}
    scatter_(layout, 0, newer.values + ((holding(made) - base) - accepted), expected)
    received = Received("keep", newer.values, held.values, Accepted(tiles, files, scale))
    install(made, newer, made.bring(received)[0])
    assert all(torch.equal(tensors[name], expected[name]) for name in tensors)


# ---------------------------------------------------------------- cuts


def test_bf16_rounding_does_not_count_as_work() -> None:
    made = island(torch.bfloat16)
    version = first_version(flat(numel_of(made), 1))
    install(made, version, Received("set", version.values))
    done = made.carry_out([CutJob(0, CutId("ann", 1, 1))])
    (taken,) = done.cuts
    displacement = taken.staging.values() - holding(made)
    assert torch.count_nonzero(displacement) == 0
    assert torch.count_nonzero(taken.staging.values() - version.values) > 0, "rounding is no work"


def test_later_steps_do_not_change_a_cut() -> None:
    made = island()
    made.held[0] = first_version(holding(made))
    (taken,) = made.carry_out([CutJob(0, CutId("ann", 1, 1))]).cuts
    at_cut = holding(made)
    train(made, 1)
    assert torch.equal(taken.staging.values(), at_cut)


def test_installs_come_before_cuts_of_the_same_fragment() -> None:
    made = island()
    version = first_version(flat(numel_of(made), 1))
    jobs = [CutJob(0, CutId("ann", 1, 1)), InstallJob(0, version, Received("set", version.values))]
    done = made.carry_out(jobs)
    (taken,) = done.cuts
    assert taken.base is version
    assert torch.equal(taken.staging.values(), version.values)
    assert (len(done.installs), done.left) == (1, ())


class NotYet:
    """Stands in for a CUDA event of a copy that hasn't finished."""

    def query(self) -> bool:
        return False


def test_install_waits_until_its_data_is_on_the_device() -> None:
    made = island()
    before = holding(made)
    version = first_version(flat(numel_of(made), 1))
    job = InstallJob(0, version, Received("set", version.values), NotYet())  # type: ignore[arg-type]
    cut = CutJob(0, CutId("ann", 1, 1))
    done = made.carry_out([cut, job])
    assert (done.installs, done.cuts, done.left) == ((), (), (job, cut)), "nor is it cut there"
    assert torch.equal(holding(made), before)


def test_buffers_for_cuts_are_reused() -> None:
    made = island()
    made.held[0] = first_version(holding(made))
    pointers = []
    for number in range(3):
        (taken,) = made.carry_out([CutJob(0, CutId("ann", 1, number))]).cuts
        pointers.append(taken.staging.values().data_ptr())
        made.give_back(taken.staging)
    assert len(set(pointers)) == 1


# ---------------------------------------------------------------- the mailbox


def cut_job(number: int = 1) -> CutJob:
    return CutJob(0, CutId("ann", 1, number))


def test_mailbox_returns_jobs_in_order_and_once() -> None:
    mailbox = Mailbox()
    jobs = [cut_job(number) for number in (1, 2, 3)]
    for job in jobs:
        mailbox.order(job)
    jobs[1].withdrawn = True
    assert mailbox.take() == [jobs[0], jobs[2]]
    assert mailbox.take() == []


def test_mailbox_works_between_two_threads() -> None:
    mailbox = Mailbox()
    num_jobs = 5000
    taken: list[int] = []

    def take() -> None:
        while len(taken) < num_jobs:
            taken.extend(job.id.number for job in mailbox.take())  # type: ignore[union-attr]

    thread = threading.Thread(target=take)
    thread.start()
    for number in range(num_jobs):
        mailbox.order(cut_job(number))
    thread.join(20)
    assert taken == list(range(num_jobs))


def test_dead_driver_raises_its_cause() -> None:
    mailbox = Mailbox()
    mailbox.check()
    mailbox.die(RuntimeError("the dog ate it"))
    with pytest.raises(DriverDiedError, match="RuntimeError: the dog ate it") as caught:
        mailbox.check()
    assert isinstance(caught.value.__cause__, RuntimeError)
