"""Saves the optimizer's state to a local file, and restores it after a restart.

A learner's optimizer starts in one of these ways:

    kept        it already has state, and keeps it
    checkpoint  with the state from this learner's file
    first       fresh, because nothing has been merged in this run yet
    fresh       fresh, with a warm-up of the learning rate (`scaled_steps.py`)

A thread writes the file while the loop trains, so the values come from different steps. That is
harmless, because most of the state consists of averages over many steps. If the disk fails,
training continues with a warning.
"""

from __future__ import annotations

import json
import logging
import os
import queue
import shutil
import struct
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, BinaryIO, Literal

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from atoll.core import events as ev
from atoll.core.syncer.causes import DISK
from atoll.learner.island.devices import has_streams, on_stream, side_stream
from atoll.learner.scaled_steps import REWARM_STEPS
from atoll.tensors.describe import is_sharded, local_shard
from atoll.tensors.raw_bytes import byte_view
from atoll.threads import log_crash, new_thread

FIRST_S, EVERY_S = 10.0, 60.0
"""The first save comes after `FIRST_S`. The interval then doubles until it reaches `EVERY_S`."""
WRITTEN_PER_S = 32 << 20
"""Limit on the average write rate, in bytes per second. A large state is saved less often."""
LEFT_FREE_BYTES = 256 << 20
"""Leave this much disk space free, because the syncer's log may be on the same disk."""
COPIED_PER_STEP_BYTES = 64 << 20
"""How much state the training thread copies after a step, if the other thread mustn't."""
DTYPES = {
    torch.float64: "F64",
    torch.float32: "F32",
    torch.float16: "F16",
    torch.bfloat16: "BF16",
    torch.int64: "I64",
    torch.int32: "I32",
    torch.uint8: "U8",
    torch.bool: "BOOL",
}

log = logging.getLogger("atoll.learner")


@dataclass(frozen=True, slots=True)
class Restored:
    """How a learner's optimizer started, and why."""

    source: Literal["kept", "checkpoint", "first", "fresh"]
    sentence: str

    def __str__(self) -> str:
        return self.sentence


@dataclass(frozen=True, slots=True)
class _State:
    """One optimizer's per-parameter state, plus the numbers it has changed in `param_groups`."""

    numbers: list[dict[str, float]]
    parameters: dict[int, dict[str, Any]] = field(default_factory=dict)


class _Unusable(Exception):
    """This state can't be saved, or this file can't be used."""


def restore(
    optimizers: Sequence[torch.optim.Optimizer],
    checkpoint: Checkpoint | None,
    is_under_way: bool,
    agreed: Callable[[str], str] = lambda why: why,
) -> Restored:
    """Give the optimizers the best available state.

    `is_under_way` is true if the run has already merged something. `agreed` takes this process's
    reason and returns the first non-empty reason from any process, so that all processes start the
    same way.
    """
    states = [state for each in optimizers for state in each.state.values()]
    has_state = any(not isinstance(s, dict) or float(s.get("step", 1)) > 0 for s in states)
    if kept := agreed("the optimizer keeps its current state" if has_state else ""):
        return Restored("kept", kept)
    if not is_under_way:
        return Restored("first", "the optimizer starts fresh, because the run is new")
    why, found = "to keep its state, use IslandOptions(checkpoint=FILE)", list[_State]()
    if checkpoint is not None:
        try:
            why, found = "", checkpoint.read()
        except _Unusable as error:
            why = str(error)
    why = agreed(why)
    if why or checkpoint is None:
        text = f"the optimizer starts fresh, with a warm-up of {REWARM_STEPS} steps"
        return Restored("fresh", f"{text} ({why})")
    checkpoint.install(found)
    return Restored("checkpoint", f"the optimizer's state was restored from {checkpoint.path}")


class Checkpoint:
    """Saves optimizer state to a file. `about` identifies the run and the learner."""

    def __init__(
        self,
        path: Path,
        optimizers: Sequence[torch.optim.Optimizer],
        about: Mapping[str, str],
    ):
        self.path = path
        self._optimizers = optimizers
        kinds = [type(each).__name__ for each in optimizers]
        sizes = [sum(len(group["params"]) for group in o.param_groups) for o in optimizers]
        self._about = {**about, "optimizers": json.dumps([kinds, sizes])}
        self._initial_numbers = [
            [_numbers(o.defaults if o.state else group) for group in o.param_groups]
            for o in optimizers
        ]
        """The initial numbers in each optimizer's `param_groups`."""
        self._stopping = threading.Event()
        self._asked = deque[Tensor](), queue.SimpleQueue[Tensor | None]()
        """Tensors for the training thread to copy to the host, and where to put the copies."""
        self._thread = new_thread("checkpoint", self._run, on_crash=log_crash)

    def start(self, tell: Callable[[ev.Trouble], None] = lambda _: None) -> None:
        """Start writing the file periodically. Disk problems are reported to `tell`."""
        self._tell = tell
        self._thread.start()

    def stepped(self) -> None:
        """Call this in the training thread after each step. It copies what `_write` asks for."""
        wanted, copies = self._asked
        left_bytes = COPIED_PER_STEP_BYTES if copies.empty() else 0  # don't run ahead of the disk
        while wanted and left_bytes > 0:
            left_bytes -= wanted[0].nbytes
            copies.put(wanted.popleft().cpu())

    def stop(self, limit_s: float) -> None:
        """Stop writing. The last complete file remains on disk."""
        self._stopping.set()
        self._asked[1].put(None)
        if self._thread.is_alive():
            self._thread.join(limit_s)

    # ------------------------------------------------------------ reading

    def read(self) -> list[_State]:
        """Read the file. Raises `_Unusable` if that fails."""
        try:
            with safe_open(self.path, "pt") as file:
                said = file.metadata() or {}
                for name, wanted in self._about.items():
                    if said.get(name) != wanted:
                        found = str(said.get(name))[:40]
                        raise _Unusable(f"{self.path} is for {name} {found!r}, not {wanted[:40]!r}")
                plain = json.loads(said["plain"])
                states = [_State(numbers) for numbers in json.loads(said["numbers"])]
                for name in file.keys():  # noqa: SIM118  # it isn't a mapping
                    value = file.get_tensor(name)
                    if not bool(torch.isfinite(value).all()):
                        raise _Unusable(f"{self.path} is damaged: {name} is not finite")
                    number, index, *path, key = name.split("/")
                    state = states[int(number)].parameters.setdefault(int(index), {})
                    for outer in path:
                        state = state.setdefault(outer, {})
                    state[key] = value.item() if name in plain else value
        except FileNotFoundError as error:
            raise _Unusable(f"{self.path} doesn't exist yet") from error
        except (OSError, SafetensorError, LookupError, ValueError) as error:
            raise _Unusable(f"can't read {self.path}: {error}") from error
        return states

    def install(self, states: Sequence[_State]) -> None:
        """Give each optimizer its state, but keep the settings in its `param_groups`."""
        for optimizer, state in zip(self._optimizers, states, strict=True):
            parameters = [each for group in optimizer.param_groups for each in group["params"]]
            for index, values in state.parameters.items():
                for key, value in values.items():
                    values[key] = _shard_like(parameters[index], value)
            for group, numbers in zip(optimizer.param_groups, state.numbers, strict=False):
                group.update(numbers)
            optimizer.load_state_dict({**optimizer.state_dict(), "state": state.parameters})

    # ------------------------------------------------------------ writing, in a thread

    def _run(self) -> None:
        new = self.path.with_name(f"{self.path.name}.new")
        pause_s, said = min(FIRST_S, EVERY_S), ""
        while not self._stopping.wait(pause_s):
            pause_s = min(2 * pause_s, EVERY_S)
            try:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                with new.open("wb") as file:
                    if not self._write(file):
                        return
                    file.flush()
                    os.fsync(file.fileno())
                new.replace(self.path)
                pause_s = max(pause_s, self.path.stat().st_size / WRITTEN_PER_S)
                self._tell(ev.Trouble(DISK, is_there=False))
            except _Unusable as error:
                log.warning("can't save the optimizer's state: %s", error)
                return
            except (OSError, RuntimeError) as error:
                if said != str(error):
                    said = str(error)
                    log.warning("can't save the optimizer's state: %s", error)
                self._tell(ev.Trouble(DISK, is_there=isinstance(error, OSError)))
            finally:
                with suppress(OSError):
                    new.unlink(missing_ok=True)

    def _write(self, file: BinaryIO) -> bool:
        """Write the file. Returns False if the learner left before it was complete."""
        state, plain, numbers = self._state()
        said = {**self._about, "plain": json.dumps(plain), "numbers": json.dumps(numbers)}
        begin_file(file, self.path, state, said)
        device = next((each.device for each in state.values() if not each.is_cpu), None)
        # Use a separate stream, so that training doesn't wait for the copies.
        with on_stream(None if device is None else side_stream(device)):
            for readable in self._readable(list(state.values())):
                if readable is None or self._stopping.is_set():
                    return False
                file.write(byte_view(readable.cpu().contiguous()))
        return True

    def _readable(self, tensors: Sequence[Tensor]) -> Iterator[Tensor | None]:
        """The tensors, or copies that this thread may read. None if the learner has left.

        MPS can abort the process if two threads use it, so the training thread makes those copies.
        """
        if all(each.is_cpu or has_streams(each.device) for each in tensors):
            yield from tensors
            return
        # Use a new queue, in case an earlier save failed and left some copies behind.
        copies = queue.SimpleQueue[Tensor | None]()
        self._asked = deque(tensors), copies
        for _ in tensors:
            yield None if self._stopping.is_set() else copies.get()

    def _state(self) -> tuple[dict[str, Tensor], list[str], list[list[dict[str, float]]]]:
        """All tensors by name, the names of those that were scalars, and each group's changes."""
        found: dict[str, Tensor] = {}
        plain = []
        for number, optimizer in enumerate(self._optimizers):
            try:
                kept = optimizer.state_dict()["state"]
            except LookupError as error:  # a library's custom optimizer
                kind = type(optimizer).__name__
                raise _Unusable(f"{kind}.state_dict() isn't in torch's format: {error}") from error
            for index, state in kept.items():
                if not isinstance(state, dict):
                    raise _Unusable(f"{type(optimizer).__name__} has no parameter for {index!r}")
                for key, value in _flattened(state):
                    name = f"{number}/{index}/{key}"
                    if isinstance(value, int | float):
                        plain.append(name)
                        value = torch.tensor(value)
                    if not isinstance(value, Tensor) or value.dtype not in DTYPES:
                        kind = getattr(value, "dtype", type(value).__name__)
                        raise _Unusable(f"{type(optimizer).__name__} stores {key!r} as {kind}")
                    found[name] = local_shard(value).detach()
        numbers = [
            [
                dict(_numbers(group).items() - was.items())
                for group, was in zip(o.param_groups, given, strict=False)
            ]
            for o, given in zip(self._optimizers, self._initial_numbers, strict=True)
        ]
        return found, plain, numbers


def begin_file(
    file: BinaryIO, path: Path, tensors: Mapping[str, Tensor], metadata: Mapping[str, str]
) -> None:
    """Write the header of a safetensors file. Raises OSError if the tensors won't fit on the disk.

    The caller writes them one by one. The library would first copy all of them to host memory.
    """
    header, end = {}, 0
    for name, tensor in tensors.items():
        start, end = end, end + tensor.nbytes
        about = {"dtype": DTYPES[tensor.dtype], "shape": list(tensor.shape)}
        header[name] = {**about, "data_offsets": [start, end]}
    if shutil.disk_usage(path.parent).free < end + LEFT_FREE_BYTES:
        room = f"{end >> 20} MiB, plus {LEFT_FREE_BYTES >> 20} MiB kept free for other uses"
        raise OSError(f"no space for {path}: it needs {room}")
    text = json.dumps({"__metadata__": metadata, **header}).encode()
    text += b" " * (-len(text) % 8)
    file.write(struct.pack("<Q", len(text)) + text)


def _flattened(state: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """A state's entries. Nested ones, as in bitsandbytes, are named `outer/inner`."""
    for key, value in state.items():
        if isinstance(value, dict):
            yield from ((f"{key}/{inner}", each) for inner, each in _flattened(value))
        else:
            yield key, value


def _numbers(group: Mapping[str, Any]) -> dict[str, float]:
    """Numbers that an optimizer may change in a group, such as Prodigy's step size. Learning rates
    aren't included, because schedulers set them.
    """
    return {k: v for k, v in group.items() if isinstance(v, int | float) and "lr" not in k}


def _shard_like(parameter: Tensor, value: Any) -> Any:
    """Shard a state tensor the same way as its parameter, if their shapes match."""
    if not is_sharded(parameter) or getattr(value, "shape", None) != local_shard(parameter).shape:
        return value
    from torch.distributed.tensor import DTensor

    return DTensor.from_local(
        value.to(parameter.device),
        parameter.device_mesh,  # type: ignore[attr-defined]
        parameter.placements,  # type: ignore[attr-defined]
        shape=parameter.shape,
        stride=parameter.stride(),
    )
