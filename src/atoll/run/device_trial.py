"""What `atoll doctor --device` runs: a small real run with the device, and a timing of each stage.

Under torchrun, all processes call these functions, and together they are one site. The other site
is a child process on the CPU: `python -m atoll.run.device_trial INVITE`.
"""

from __future__ import annotations

import hashlib
import logging
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh

from atoll.learner import IslandOptions, join
from atoll.learner.driver import Mailbox
from atoll.learner.island.devices import has_streams
from atoll.learner.island.jobs import CutJob, InstallJob, Job, Jobs
from atoll.learner.island.ranks import Alone, Ranks
from atoll.learner.island.setup import jobs_for
from atoll.learner.island.weights import Weights
from atoll.run.run_folder import RunFolder, free_port
from atoll.tensors import Layout
from atoll.tensors.describe import is_sharded
from atoll.tensors.published import TileUpdate, Update
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.tile_files import TileFile

WIDTH, RUN_STEPS, STEP_S = 40, 240, 0.03
SAMPLE_SHAPE = (6144, 4096)
"""Each process's part of the fragment that is timed. Larger ones take proportionally longer."""
LIMIT_S = 300.0


class TrialError(ValueError):
    """The trial couldn't be made, or went wrong."""

    retryable = False


@dataclass(frozen=True, slots=True)
class Trained:
    """How the small run ended."""

    first_loss: float
    last_loss: float
    digest: str


@dataclass(frozen=True, slots=True)
class Timed:
    """Seconds per parameter of a model that is sharded over these processes."""

    cut_s: float
    install_s: float
    """These two are the time that passes."""
    stages_s: dict[str, float]
    """Processor time in the first process."""


@contextmanager
def on_device(name: str) -> Iterator[torch.device]:
    """This process's device, with torch.distributed set up if torchrun started it."""
    try:
        device = torch.device(name)
        if ":" not in name and "LOCAL_RANK" in os.environ and has_streams(device):
            device = torch.device(device.type, int(os.environ["LOCAL_RANK"]))
            torch.accelerator.set_device_index(device)
        torch.zeros(1, device=device)
    except (RuntimeError, AssertionError) as error:
        why = str(error).partition("\n")[0]
        raise TrialError(f"torch {torch.__version__} can't use {name!r}: {why}") from None
    with ExitStack() as stack:
        if int(os.environ.get("WORLD_SIZE", "1")) > 1:
            dist.init_process_group(dist.get_default_backend_for_device(device))
            stack.callback(dist.destroy_process_group)
        yield device


# ---------------------------------------------------------------- a small run


def train_beside_cpu(device: torch.device) -> tuple[Trained, str]:
    """Train on the device and on the CPU in one run. Returns the result, and the digest of the CPU
    site's model. Only the first process knows the latter.
    """
    if dist.is_initialized() and dist.get_rank() > 0:
        return train(device, "the first process has the invite"), ""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-"))) / "trial"
        log = stack.enter_context((folder.parent / "log").open("w+"))
        where = ("--address", f"127.0.0.1:{free_port()}")
        _start(stack, log, "atoll", "init", folder, "--steps", RUN_STEPS, *where).wait()
        _start(stack, log, "atoll", "syncer", folder)
        invite = str(RunFolder(folder).invite)
        said = _start(stack, log, __name__, invite).stdout
        assert said is not None

        def hear() -> str:
            if not (line := said.readline()):
                log.seek(0)
                raise TrialError(f"the site on the CPU has failed: {log.read()[-600:]}")
            return line.strip()

        return train(device, invite, hear), hear()


def _start(stack: ExitStack, log: IO[str], *arguments: object) -> subprocess.Popen[str]:
    environment = {key: value for key, value in os.environ.items() if key != "WORLD_SIZE"}
    command = [sys.executable, "-m", *map(str, arguments)]
    out = subprocess.PIPE if __name__ in arguments else log
    child = subprocess.Popen(command, stdout=out, stderr=log, text=True, env=environment)
    stack.enter_context(child)
    stack.callback(child.kill)
    return child


def train(device: torch.device, invite: str, on_joined: Callable[[], object] = str) -> Trained:
    """Learn to reverse a vector. With several processes, the fp32 layer is sharded and the bf16
    layer is replicated, so that both ways to install a version are used.
    """
    torch.manual_seed(0)
    model = nn.ModuleList([nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH).bfloat16()]).to(device)
    if dist.is_initialized():
        from torch.distributed.fsdp import fully_shard

        fully_shard(model[0], mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.01, foreach=False)
    dice = torch.Generator()  # the same batches everywhere keep the replicas equal

    def loss_of() -> Tensor:
        inputs = torch.randn(64, WIDTH, generator=dice).to(device)
        found: Tensor = (model[1](model[0](inputs).bfloat16()) - inputs.flip(1)).square().mean()
        return found

    name = "device" if __name__ != "__main__" else "cpu"
    logging.getLogger("atoll").addHandler(logging.NullHandler())
    options = IslandOptions(join_s=LIMIT_S, max_alone_s=30.0)
    with join(model, optimizer, invite=invite, name=name, options=options) as learner:
        first_loss = float(loss_of().detach())
        on_joined()
        is_on = True
        while is_on:
            (loss := loss_of()).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            optimizer.zero_grad()
            time.sleep(STEP_S)
            is_on = learner.step(tokens=64, loss=loss)
        if not learner.has_ended:
            raise TrialError(f"the run didn't reach its end: {learner.why_over}")
    digest = hashlib.sha256()
    for each in model.parameters():
        whole = each.full_tensor() if is_sharded(each) else each  # type: ignore[attr-defined]
        digest.update(byte_view(whole.detach().cpu()))
    return Trained(first_loss, float(loss_of().detach()), digest.hexdigest())


# ---------------------------------------------------------------- timing


def time_stages(device: torch.device, params: int) -> Timed:
    """Cut and install one fragment a few times, as for a model of this size, without a syncer."""
    ranks = Ranks(LIMIT_S) if dist.is_initialized() else Alone()
    local = tensor = torch.zeros(SAMPLE_SHAPE, device=device)
    if dist.is_initialized():
        from torch.distributed.tensor import DTensor, Shard

        mesh = init_device_mesh(device.type, (ranks.size,))
        tensor = DTensor.from_local(local, mesh, [Shard(0)])
    layout, mailbox = Layout.from_tensors({"weight": tensor}, 1), Mailbox()
    jobs = jobs_for(ranks, layout, Weights({"weight": tensor}), mailbox, params=params)
    tiles = layout.tiles[0] if ranks.is_first else ()

    def timed(job: Job) -> float:
        ranks.exchange(None)
        began_s = time.monotonic()
        _carry_out(jobs, job if ranks.is_first else None, mailbox)
        return max(ranks.exchange(time.monotonic() - began_s)) / layout.numel  # type: ignore[no-any-return]

    jobs.start()
    try:
        zeros = [TileUpdate(TileFile.of("bf16", torch.zeros(each.size))) for each in tiles]
        timed(InstallJob(0, "set", Update(0, "", zeros)))
        found = []
        for version in range(1, 4):
            local.normal_()
            jobs.spent_s.clear()
            cut_s = timed(cut := CutJob(0, codec="int4"))
            steps = [TileUpdate(None, (each,)) for each in _files(cut.files)]
            install_s = timed(InstallJob(0, "keep", Update(version, "", steps), cut, 1.0))
            stages_s = {name: each / layout.numel for name, each in jobs.spent_s.items()}
            found.append(Timed(cut_s, install_s, stages_s))
        return min(found, key=lambda each: each.cut_s + each.install_s)
    finally:
        jobs.stop(LIMIT_S)


def _carry_out(jobs: Jobs, job: Job | None, mailbox: Mailbox) -> None:
    if job is not None:
        jobs.order(job)
    while not jobs.ready:
        mailbox.wake.wait(LIMIT_S)
        mailbox.wake.clear()
        mailbox.check()
    jobs.carry_out(1)
    jobs.settle()
    mailbox.check()


def _files(files: Future[list[TileFile]]) -> list[TileFile]:
    return files.result() if files.done() else []  # only the first process has them


def free_device_bytes(device: torch.device) -> int | None:
    """The device's free memory, if torch can tell."""
    ask = getattr(getattr(torch, device.type, None), "mem_get_info", None)
    return None if ask is None else int(ask(device)[0])


if __name__ == "__main__":
    torch.set_num_threads(1)
    print(train(torch.device("cpu"), sys.argv[1], lambda: print(flush=True)).digest)
