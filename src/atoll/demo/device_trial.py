"""Tests that Atoll works on a device such as a GPU, for `atoll doctor --device`.

`train_beside_cpu` runs a small real run with two sites, one on the device and one on the CPU.
The device's site restarts and evaluates on the way, and both must end with the same model.
`device_timing.py` measures the device's speed.

Under torchrun, all processes call these functions, and together they are the device's site. The CPU
site is a child process: `python -m atoll.demo.device_trial INVITE`.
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
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh

from atoll.launcher.config.ports import free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.learner.distributed.devices import has_streams
from atoll.learner.distributed.module_pieces import fsdp2_modules
from atoll.learner.join import join
from atoll.learner.learner import Learner
from atoll.learner.site_options import SiteOptions
from atoll.tensors.raw_bytes import byte_view
from atoll.tensors.shards import is_sharded

WIDTH = 40
"""The width of the tiny model's layers."""
RUN_STEPS = 400
STEP_S = 0.03
"""A pause in each step, so that the run lasts long enough for merges and a restart."""
RESTART_AT = 0.3
"""The share of the run after which the device's site restarts."""
JOIN_TIMEOUT_S = 300.0
OPTIONS = SiteOptions(join_s=JOIN_TIMEOUT_S, max_alone_s=30.0)


class TrialError(ValueError):
    """The device can't be used, or the test run on it has failed."""

    retryable = False


@dataclass(frozen=True, slots=True)
class Trained:
    """The result of the small run at the device's site."""

    first_loss: float
    last_loss: float
    digest: str
    """The SHA-256 of the final model's parameters."""


@contextmanager
def on_device(name: str) -> Iterator[torch.device]:
    """Yield this process's device. Under torchrun, also set up torch.distributed."""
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


def train_beside_cpu(device: torch.device) -> tuple[Trained, str]:
    """Train on the device and on the CPU in one run.

    Returns the device's result, and the digest of the CPU site's final model. Under torchrun, that
    digest is empty except on rank 0.
    """
    if dist.is_initialized() and dist.get_rank() > 0:
        # Only rank 0 talks to the syncer, so the other ranks never read their invite.
        return train(device, "the first process has the invite"), ""
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="atoll-"))) / "trial"
        log = stack.enter_context((folder.parent / "log").open("w+"))
        where = ("--address", f"127.0.0.1:{free_port()}")
        _start(stack, log, "atoll", "init", folder, "--steps", RUN_STEPS, *where).wait()
        _start(stack, log, "atoll", "syncer", folder)
        invite = str(RunFolder(folder).invite)
        cpu_output = _start(stack, log, __name__, invite, pipe_stdout=True).stdout
        assert cpu_output is not None

        def read_line() -> str:
            line = cpu_output.readline()
            if not line:
                log.seek(0)
                raise TrialError(f"the site on the CPU has failed: {log.read()[-600:]}")
            return line.strip()

        # The CPU site prints one line once it has joined, and its digest at the end.
        trained = train(device, invite, on_joined=read_line)
        return trained, read_line()


def _start(
    stack: ExitStack, log: IO[str], *arguments: object, pipe_stdout: bool = False
) -> subprocess.Popen[str]:
    """Start `python -m ARGUMENTS`, which is killed when `stack` closes.

    Its output goes to `log`, except for stdout with `pipe_stdout`.
    """
    # Without WORLD_SIZE, the child doesn't take itself for one of torchrun's processes.
    environment = {key: value for key, value in os.environ.items() if key != "WORLD_SIZE"}
    command = [sys.executable, "-m", *map(str, arguments)]
    out = subprocess.PIPE if pipe_stdout else log
    child = subprocess.Popen(command, stdout=out, stderr=log, text=True, env=environment)
    stack.enter_context(child)
    stack.callback(child.kill)
    return child


class _TrialTrainer:
    """A tiny model that learns to reverse a vector, with its optimizer and its batches.

    With several processes, the fp32 layer is sharded and the bf16 layer is replicated, so that both
    ways to install a version are tested.
    """

    def __init__(self, device: torch.device):
        torch.manual_seed(0)
        layers = [nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH).bfloat16()]
        self.device, self.model = device, nn.ModuleList(layers).to(device)
        if dist.is_initialized():
            from torch.distributed.fsdp import fully_shard

            fully_shard(layers[0], mesh=init_device_mesh(device.type, (dist.get_world_size(),)))
        groups = [{"params": layer.parameters()} for layer in layers]
        self.optimizer = torch.optim.AdamW(groups, 0.01, fused=True)  # the Trainer's default
        self._generator = torch.Generator()  # the same batches everywhere keep the replicas equal

    def loss(self) -> Tensor:
        inputs = torch.randn(64, WIDTH, generator=self._generator).to(self.device)
        outputs = self.model[1](self.model[0](inputs).bfloat16())
        loss: Tensor = (outputs - inputs.flip(1)).square().mean()
        return loss

    def step(self, learner: Learner) -> bool:
        """Take a training step. Returns whether to keep training."""
        loss = self.loss()
        loss.backward()  # type: ignore[no-untyped-call]
        self.optimizer.step()
        self.optimizer.zero_grad()
        time.sleep(STEP_S)
        return learner.step(tokens=64, loss=loss)

    @torch.no_grad()
    def evaluate(self) -> float:
        loss = float(self.loss())
        for module in fsdp2_modules(self.model):
            module.reshard()  # it stays gathered after a forward pass without a backward pass
        return loss

    def digest(self) -> str:
        digest = hashlib.sha256()
        for parameter in self.model.parameters():
            whole = parameter.full_tensor() if is_sharded(parameter) else parameter  # type: ignore[attr-defined]
            digest.update(byte_view(whole.detach().cpu()))
        return digest.hexdigest()


def train(
    device: torch.device, invite: str, on_joined: Callable[[], object] = lambda: None
) -> Trained:
    """Train for a while, restart with a new model and optimizer, evaluate, and train to the end."""
    with tempfile.TemporaryDirectory(prefix="atoll-") as folder:
        options = replace(OPTIONS, checkpoint=Path(folder))
        trainer = _TrialTrainer(device)
        first_loss = trainer.evaluate()
        with _join(trainer, invite, "device", options) as learner:
            on_joined()
            while trainer.step(learner) and learner.progress < RESTART_AT:
                pass
            learner.close(why="it restarts", is_done=False)
        trainer = _TrialTrainer(device)
        with _join(trainer, invite, "device", options) as learner:
            should_continue = trainer.step(learner)
            _check_evaluation(trainer, learner, first_loss)
            if should_continue:
                _train_to_the_end(trainer, learner)
    return Trained(first_loss, trainer.evaluate(), trainer.digest())


def _join(trainer: _TrialTrainer, invite: str, name: str, options: SiteOptions) -> Learner:
    # Keep the learner's warnings out of the output of `atoll doctor`.
    logging.getLogger("atoll").addHandler(logging.NullHandler())
    return join(trainer.model, trainer.optimizer, invite=invite, name=name, options=options)


def _check_evaluation(trainer: _TrialTrainer, learner: Learner, first_loss: float) -> None:
    """Check that `learner.merged()` loads a trained model, then restores the site's weights."""
    own = trainer.digest()
    with learner.merged():
        loss = trainer.evaluate()
    if not loss < first_loss:
        raise TrialError(f"after a restart, the merged model is no better than at first: {loss:g}")
    if trainer.digest() != own:
        raise TrialError("evaluating the merged model has changed this site's own")


def _train_to_the_end(trainer: _TrialTrainer, learner: Learner) -> None:
    while trainer.step(learner):
        pass
    if not learner.has_ended:
        raise TrialError(f"the run didn't reach its end: {learner.why_over}")


def _run_cpu_site(invite: str) -> None:
    """Train as the CPU site. Prints an empty line after joining, and the model's digest last."""
    torch.set_num_threads(1)
    trainer = _TrialTrainer(torch.device("cpu"))
    with _join(trainer, invite, "cpu", OPTIONS) as learner:
        print(flush=True)
        _train_to_the_end(trainer, learner)
    print(trainer.digest())


if __name__ == "__main__":
    _run_cpu_site(sys.argv[1])
