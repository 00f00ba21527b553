"""One site of `beside_others.py`: the same loop, model and data for every method.

A method wraps the model, says how far the whole run has come, and gives the model that all sites
share. Only work that has reached that model counts towards the tokens per second.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch._dynamo  # an optimizer imports it, and sites are forked from a process that has this
import torch.distributed as dist
from _link import ADDRESSES, DEVICE, End
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from torch.distributed.tensor import DTensor

import atoll
from atoll.demo.trainer.data import load_batch, load_sources
from atoll.demo.trainer.model import Decoder, Layer, build_model
from atoll.demo.trainer.settings import DataSettings, ModelSettings, OptimizerSettings
from atoll.demo.trainer.step import build_optimizer, learning_rate_at, set_learning_rate, train_step

MODEL = ModelSettings(dim=128, num_layers=3, num_heads=4, context=32)
OPTIMIZER = OptimizerSettings(learning_rate=1e-3, warmup_share=0.05)
"""The best learning rate for one machine, out of 0.0005, 0.001, 0.002 and 0.003."""
DATA = load_sources(DataSettings(), MODEL.context)
BATCH_SIZE = 4
H = 24
"""Steps between two synchronisations in torchft, and between DDP's checkpoints. Atoll's default."""
NUM_SNAPSHOTS = 12
LIGHTHOUSE_PORT, STORE_PORT = 29510, 29500
OUTER_RATE, OUTER_MOMENTUM = 1.0, 0.6
"""torchft's outer optimizer. In a run this short, the 0.7 and 0.9 of its example give an 8 to 10%
higher loss, and the 0.4 and 0.9 of the Streaming DiLoCo paper about 1%."""


@dataclass(frozen=True)
class Site:
    """What one site has to do."""

    method: str
    number: int
    end: End
    home: Path
    seed: int
    step_s: float
    run_steps: int
    """The run's length, in steps of one site, summed over the sites."""
    kill_at: float
    """At this progress, the second site is killed. 0: never."""

    def file(self, name: str) -> Path:
        return self.home / f"{name}-{self.number}"


class Pace:
    """Makes a step take `step_s`, as if an accelerator did the work.

    Each layer takes its share of the time, twice as much backward as forward, so a method can send
    gradients during the backward pass. Computing counts towards a share, and so does waiting for a
    core. Waiting for anything else adds to it, as does all that follows the backward pass.
    """

    def __init__(self, model: Decoder, step_s: float) -> None:
        self._forward_s = step_s / 3 / MODEL.num_layers
        self._busy_s = self._owed_s = 0.0
        for layer in model.modules():
            if isinstance(layer, Layer):
                layer.mlp.register_forward_hook(self._after_forward)

    def begin_step(self) -> None:
        self._busy_s = _busy_s()

    def _after_forward(self, _module: nn.Module, _inputs: object, output: Any) -> None:
        self._take(self._forward_s)
        output.register_hook(lambda _: self._take(2 * self._forward_s))

    def _take(self, share_s: float) -> None:
        before_s, self._busy_s = self._busy_s, _busy_s()
        left_s = share_s - (self._busy_s - before_s) - self._owed_s
        self._owed_s = max(0.0, -left_s)
        time.sleep(max(0.0, left_s))


def _busy_s() -> float:
    """How long this thread has had a core, or has waited for one."""
    waited_ns = Path("/proc/thread-self/schedstat").read_text().split()[1]
    return time.thread_time() + int(waited_ns) / 1e9


class OneMachine:
    """Trains alone. The other methods change parts of this."""

    num_sites = 1
    share_merged = 1.0
    """How much of its progress has reached the shared model."""

    def __init__(self, site: Site, model: Decoder) -> None:
        self.site, self.model, self.step = site, model, 0
        self.called = self.wrap()
        self.optimizer = build_optimizer(model, OPTIMIZER)

    def wrap(self) -> nn.Module:
        return self.model

    def progress(self) -> float:
        return self.step * self.num_sites / self.site.run_steps

    def stepped(self) -> bool:
        """Returns whether to go on."""
        self.step += 1
        return self.progress() < 1

    def shared(self) -> dict[str, Tensor]:
        """The model that all sites share, or this site's shard of it."""
        return {
            name: each.to_local() if isinstance(each, DTensor) else each
            for name, each in self.model.named_parameters()
        }

    def close(self) -> None:
        pass


class Ddp(OneMachine):
    """Gradients in 16 bits, a bucket for each layer. After a kill, both load a checkpoint."""

    num_sites = 2

    def __init__(self, site: Site, model: Decoder) -> None:
        place = f"tcp://{ADDRESSES[0]}:{STORE_PORT}"
        dist.init_process_group("gloo", place, rank=site.number, world_size=self.num_sites)
        super().__init__(site, model)
        if site.file("checkpoint").exists():
            self.step, *states = torch.load(site.file("checkpoint"), weights_only=False)
            model.load_state_dict(states[0])
            self.optimizer.load_state_dict(states[1])

    def wrap(self) -> nn.Module:
        wrapped = nn.parallel.DistributedDataParallel(
            self.model, bucket_cap_mb=0.75, gradient_as_bucket_view=True
        )
        wrapped.register_comm_hook(None, fp16_compress_hook)
        return wrapped

    def stepped(self) -> bool:
        goes_on = super().stepped()
        if self.step % H == 0 and self.site.kill_at:
            states = self.step, self.model.state_dict(), self.optimizer.state_dict()
            torch.save(states, self.site.file("checkpoint"))
        return goes_on


class Fsdp2(Ddp):
    """Gradients in 16 bits, and one all-gather per step. On a CPU, FSDP2 overlaps nothing with
    computing, so one unit for the whole model is faster than one for each layer.
    """

    def wrap(self) -> nn.Module:
        policy = MixedPrecisionPolicy(reduce_dtype=torch.bfloat16)
        fully_shard(self.model, reshard_after_forward=False, mp_policy=policy)
        return self.model


class DiLoCo(OneMachine):
    """torchft. It sends 32 bits per value, because it can only quantize on a GPU."""

    num_sites = 2
    P, tau = 1, 0

    def __init__(self, site: Site, model: Decoder) -> None:
        import torchft  # late: its threads don't survive a fork
        from torchft import local_sgd

        super().__init__(site, model)
        self._store = dist.TCPStore(site.end.address, STORE_PORT, 1, True)  # type: ignore[attr-defined]
        # A short timeout gets over a kill soonest. On a twin's link, a transfer takes a minute.
        timeout = timedelta(seconds=5 if site.kill_at else 600)
        self._manager = torchft.Manager(
            pg=torchft.ProcessGroupGloo(timeout=timeout),
            timeout=max(timeout, timedelta(seconds=60)),  # its default is 60 s
            quorum_timeout=max(timeout, timedelta(seconds=60)),
            load_state_dict=self._load,
            state_dict=lambda: {"model": model.state_dict(), "inner": self.optimizer.state_dict()},
            min_replica_size=1,
            use_async_quorum=False,
            init_sync=False,  # the sites start with the same weights
            rank=0,
            world_size=1,
            store_addr=site.end.address,
            store_port=STORE_PORT,
            lighthouse_addr=f"http://{ADDRESSES[0]}:{LIGHTHOUSE_PORT}",
            replica_id=f"site-{site.number}",
        )
        fragments = [nn.ParameterList() for _ in range(self.P)]
        self._names: list[list[str]] = [[] for _ in fragments]
        for name, each in sorted(model.named_parameters(), key=lambda pair: -pair[1].numel()):
            at = min(range(self.P), key=lambda p: sum(map(torch.numel, fragments[p])))
            fragments[at].append(each)
            self._names[at].append(name)
        outer = [
            torch.optim.SGD(each, OUTER_RATE, OUTER_MOMENTUM, nesterov=True) for each in fragments
        ]
        self._diloco = local_sgd.DiLoCo(
            self._manager,
            fragments,
            self.optimizer,
            outer,
            sync_every=H,
            use_bucketization=True,
            fragment_sync_delay=self.tau,
        ).__enter__()

    def _load(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self.optimizer.load_state_dict(state["inner"])

    def _committed(self) -> float:
        return float(self._manager.batches_committed() * H / self.P / self.site.run_steps)

    def progress(self) -> float:
        since = self.step % (H // self.P) * self.num_sites
        return self._committed() + since / self.site.run_steps

    def stepped(self) -> bool:
        self.step += 1
        return self._committed() < 1

    def shared(self) -> dict[str, Tensor]:
        kept = (each.original_parameters.values() for each in self._diloco._fragments)  # noqa: SLF001
        pairs = zip(self._names, kept, strict=True)
        return {name: each for pair in pairs for name, each in zip(*pair, strict=True)}


class StreamingDiLoCo(DiLoCo):
    """Each fragment has five steps to travel, as in torchft's example."""

    P, tau = 4, 5
    share_merged = (H - tau) / H  # a fragment that comes back overwrites those five steps


class Atoll(OneMachine):
    """With the settings that `atoll init` writes."""

    num_sites = 2

    def __init__(self, site: Site, model: Decoder) -> None:
        super().__init__(site, model)
        self._learner = atoll.join(
            model,
            self.optimizer,
            invite=site.home / "run" / "run.invite",
            name=f"site-{site.number}",
            options=atoll.SiteOptions(checkpoint=site.file("copy")),
        )

    def progress(self) -> float:
        return self._learner.progress

    def stepped(self) -> bool:
        return self._learner.step(tokens=BATCH_SIZE * MODEL.context)

    def shared(self) -> dict[str, Tensor]:
        with self._learner.merged():
            return {name: each.detach().clone() for name, each in self.model.named_parameters()}

    def close(self) -> None:
        self._learner.close()


METHODS: dict[str, type[OneMachine]] = {
    "one machine": OneMachine,
    "DDP": Ddp,
    "FSDP2": Fsdp2,
    "DiLoCo": DiLoCo,
    "Streaming DiLoCo": StreamingDiLoCo,
    "Atoll": Atoll,
}


def train(site: Site) -> None:
    """Train until the run is over, and save the shared model now and then, with the time."""
    site.end.enter()
    with site.file("log").open("ab") as log:
        os.dup2(log.fileno(), 1)
        os.dup2(log.fileno(), 2)
    os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    torch.set_num_threads(1)
    model = build_model(MODEL, site.seed)
    pace = Pace(model, site.step_s)
    is_back = site.file("ready").exists()
    method = METHODS[site.method](site, model)
    site.file("ready").touch()
    wait_until((site.home / "go").exists)
    dice = torch.Generator().manual_seed(100 * site.seed + 10 * is_back + site.number)
    goes_on, num_saved = True, len([*site.home.glob(f"snapshot-*-{site.number}")])
    while goes_on:
        pace.begin_step()
        rows = torch.randint(len(DATA.train), (BATCH_SIZE,), generator=dice).tolist()
        set_learning_rate(method.optimizer, learning_rate_at(min(1, method.progress()), OPTIMIZER))
        train_step(method.called, method.optimizer, load_batch(DATA.train, rows))
        goes_on = method.stepped()
        num_due = min(int(method.progress() * NUM_SNAPSHOTS), NUM_SNAPSHOTS - 1)
        if not goes_on or num_saved < num_due:
            num_saved += 1
            torch.save((time.monotonic(), method.shared()), site.file(f"snapshot-{num_saved:02}"))
        if site.number == 1 and 0 < site.kill_at <= method.progress() and not is_back:
            os.kill(os.getpid(), signal.SIGKILL)
    site.file("done").touch()
    method.close()
    signal.pause()  # the other site may still need this one


def wait_until(is_there: Callable[[], bool], limit_s: float = 3600.0) -> None:
    until_s = time.monotonic() + limit_s
    while not is_there():
        if time.monotonic() > until_s:
            raise TimeoutError(f"a run took more than {limit_s:g} s")
        time.sleep(0.05)
