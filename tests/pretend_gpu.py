"""A pretend GPU, for what the software GPU (`soft_gpu/`) can't show.

Tensors stay on the CPU. A label on each storage says on which device it pretends to be. Only Atoll
and the script see the labels; torch's own code doesn't.

* Each stream counts its operations, and knows how far it has waited for the other streams (a vector
  clock). Using memory without having waited for its last user is a fault, whatever the timing. The
  software GPU only shows that if the wrong order happens to change a value.
* Only the main thread may use MPS.
* It counts the bytes that Atoll itself has on the device.

`install` can't be undone, so call it in a process of its own.
"""

from __future__ import annotations

import sys
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from atoll.learner.distributed import devices

HOST = torch.device("cpu")
SEES_LABELS = ("atoll.", "__main__")
COPIES = (torch.ops.aten.copy_.default, torch.ops.aten._to_copy.default)
Clock = Counter["Stream"]
"""For each stream, a number of its operations. `a |= b` takes the maximum of each."""

faults: set[str] = set()
allocated = Counter[str]()
"""The bytes that Atoll has on GPUs "now", and had at their "peak"."""
_finished = Clock()
"""What the host knows to be complete."""
_default_streams: dict[torch.device, Stream] = {}
_lock = threading.RLock()


class _PerThread(threading.local):
    def __init__(self) -> None:
        self.gpu = 0
        self.streams: dict[torch.device, Stream] = {}
        self.is_seen = False
        """Whether the current call came from code that sees the labels."""
        self.destination: torch.device | None = None
        """The device that the current call has asked for."""


_thread = _PerThread()


def _where() -> str:
    """The innermost function of the learner on the stack; empty if there is none."""
    frame: Any = sys._getframe()
    while frame and not frame.f_globals.get("__name__", "").startswith("atoll.learner"):
        frame = frame.f_back
    return frame.f_code.co_qualname if frame else ""


def _fault(what: str) -> None:
    faults.add(f"{what} ({_where() or 'the script'}, thread {threading.current_thread().name})")


# ---------------------------------------------------------------- streams and events


def _named(device: Any) -> torch.device:
    device = torch.device("cuda", device) if isinstance(device, int) else device
    device = torch.device("cuda" if device is None else device)
    if device == HOST or device.index is not None:
        return device
    return torch.device(device.type, _thread.gpu)


def _finish(clock: Clock) -> None:
    """The host learns that this work is complete."""
    with _lock:
        _finished.update(clock - _finished)


class Stream:
    def __init__(self, device: Any = None):
        self.device = _named(device)
        self.clock = Clock()

    def wait_stream(self, other: Stream | Event) -> None:
        with _lock:
            self.clock = self.clock | other.clock

    wait_event = wait_stream

    def record_event(self) -> Event:
        return Event(self.clock)


class Event:
    def __init__(self, clock: Clock):
        self.clock, self._was_asked = clock, False

    def query(self) -> bool:
        is_complete, self._was_asked = self._was_asked, True
        if is_complete:
            _finish(self.clock)
        return is_complete

    def synchronize(self) -> None:
        self._was_asked = True
        _finish(self.clock)


def _current_stream(device: Any = None) -> Stream:
    device = _named(device)
    return _thread.streams.get(device) or _default_streams.setdefault(device, Stream(device))


def _select(gpu: int) -> int:
    earlier, _thread.gpu = _thread.gpu, gpu
    return earlier


@contextmanager
def _on_gpu(gpu: int) -> Iterator[None]:
    earlier = _select(gpu)
    try:
        yield
    finally:
        _select(earlier)


def _set_stream(stream: Stream) -> None:
    if stream.device.index != _thread.gpu:  # torch selects the stream's GPU too
        _select(stream.device.index)
    _thread.streams[stream.device] = stream


# ---------------------------------------------------------------- memory


class Label:
    """Where a storage is, and who has used it. A label that says `HOST` means pinned memory."""

    def __init__(self, device: torch.device, num_bytes: int):
        self.device = device
        self.home = None if device == HOST else _current_stream(device)
        self.written, self.read = Clock(), Clock()
        self.recorded: set[Stream] = set()
        self.is_atolls = bool(_where())
        self.counted = num_bytes if self.is_atolls and device != HOST else 0
        with _lock:
            allocated["now"] += self.counted
            allocated["peak"] = max(allocated["peak"], allocated["now"])

    def use(self, stream: Stream | None, writes: bool) -> None:
        known = _finished if stream is None else stream.clock
        if self.written - known:
            _fault("memory was used before it was written")
        if writes and self.read - known:
            _fault("memory was overwritten before it was read")
        now = Clock() if stream is None else Clock({stream: known[stream]})
        self.written, self.read = (now, Clock()) if writes else (self.written, self.read | now)

    def __del__(self) -> None:
        # torch hands freed memory straight to the next operation on the stream that allocated it.
        if self.home is not None and self.is_atolls and not sys.is_finalizing():
            with _lock:
                allocated["now"] -= self.counted
                unfinished = (self.written | self.read) - (self.home.clock | _finished)
            if unfinished.keys() - self.recorded:
                _fault("memory was freed while another stream was using it")


def _label(tensor: Tensor) -> Label | None:
    tensor = getattr(tensor, "_local_tensor", tensor)
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter)
    return getattr(tensor.untyped_storage(), "label", None) if is_plain else None


def _device(tensor: Tensor) -> torch.device:
    label = _label(tensor)
    return HOST if label is None else label.device


def place(tensor: Any, device: torch.device, written: Clock | None = None) -> Any:
    """Label a new tensor."""
    if type(tensor) is Tensor and _label(tensor) is None:
        storage: Any = tensor.untyped_storage()
        label = storage.label = Label(device, storage.nbytes())
        label.written = written or Clock()
    return tensor


def _tensors(tree: object) -> list[Tensor]:
    return [each for each in tree_leaves(tree) if isinstance(each, Tensor)]


# ---------------------------------------------------------------- torch


class _Devices(TorchFunctionMode):
    """Answers questions about devices from the labels, and takes devices out of arguments."""

    def __torch_function__(self, func: Any, _: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name = dict(kwargs or {}), getattr(func, "__name__", "")
        caller = sys._getframe(1).f_globals.get("__name__", "")
        is_move = name in ("to", "cpu")
        if not (
            caller.startswith(SEES_LABELS) or (is_move and caller == "torch.nn.modules.module")
        ):
            return func(*args, **kwargs)
        if name == "__get__":
            asked = func.__self__.__name__
            if asked == "device":
                return _device(args[0])
            if asked in ("is_cpu", "is_cuda"):
                return asked == f"is_{_device(args[0]).type}"
        if name == "pin_memory":
            return place(args[0].clone(), HOST)
        if kwargs.pop("pin_memory", False):
            return place(func(*args, **kwargs).zero_(), HOST)
        destination = None
        if is_move:
            copy = kwargs.pop("copy", False)
            how = args[1:] if name == "to" else (HOST,)
            if how and isinstance(how[0], Tensor):  # to where that one is
                how = (_device(how[0]), how[0].dtype, *how[1:])
            device, dtype, non_blocking, _ = torch._C._nn._parse_to(*how, **kwargs)
            if device is not None and _named(device) != _device(args[0]):
                destination, copy = _named(device), True
            func, kwargs = Tensor.to, {}
            args = (args[0], HOST, dtype or args[0].dtype, non_blocking, copy)
        elif kwargs.get("device") is not None:
            destination, kwargs["device"] = _named(kwargs["device"]), HOST
        outer = _thread.is_seen, _thread.destination
        _thread.is_seen, _thread.destination = True, destination
        try:
            result = func(*args, **kwargs)
            return result if destination in (None, HOST) else place(result, destination)
        finally:
            _thread.is_seen, _thread.destination = outer


class _Operations(TorchDispatchMode):
    """Computes each operation at once, but accounts for it as if a stream ran it later."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if any(kind.__module__.startswith("torch.distributed") for kind in types):
            return NotImplemented  # we get the operations on its local tensors instead
        kwargs = kwargs or {}
        inputs, destination = _tensors((args, kwargs)), _thread.destination
        places = [each for each in (destination, *map(_device, inputs)) if each not in (None, HOST)]
        if func.is_view or not (places or any(map(_label, inputs))):
            return func(*args, **kwargs)
        if "empty" in func.__name__:  # it only allocates
            result = func(*args, **kwargs)
            return place(result, places[0]) if places and destination != HOST else result
        schema = func._schema.arguments
        given = dict(zip((each.name for each in schema), args, strict=False)) | kwargs
        changed = _tensors([given.get(each.name) for each in schema if each.is_write])
        stream = _current_stream(places[0]) if places else None
        with _lock:
            if stream is not None:
                # A copy between GPUs waits for the current streams of both, and both wait for it.
                streams = [_current_stream(device) for device in places]
                for other in streams:
                    stream.wait_stream(other)
                stream.clock = (stream.clock | _finished) + Clock([stream])
                for other in streams:
                    other.wait_stream(stream)
            for tensor in inputs:
                if label := _label(tensor):
                    label.use(stream, writes=any(tensor is each for each in changed))
        if stream is None:
            return func(*args, **kwargs)
        if (
            stream.device.type == "mps"
            and threading.current_thread() is not threading.main_thread()
        ):
            _fault("a second thread used MPS")
        ends = [*map(_device, inputs), destination] if func in COPIES and _thread.is_seen else []
        to_host = bool(ends) and (destination or ends[0]) == HOST
        is_later = given.get("non_blocking", False)
        result = func(*args, **kwargs)
        if isinstance(result, bool | int | float) or (HOST in ends and not is_later):
            _finish(stream.clock)
        for tensor in () if to_host else _tensors((result, changed)):
            place(tensor, stream.device, Clock({stream: stream.clock[stream]}))
        return result


def install() -> None:
    """Plug in the pretend GPU, for this thread and all that start later."""
    patch, accelerator = setattr, SimpleNamespace()  # the stand-ins have other types
    patch(devices, "Stream", Stream)
    patch(devices, "accelerator", accelerator)
    accelerator.current_accelerator = lambda: torch.device("cuda")
    accelerator.current_stream, accelerator.set_stream = _current_stream, _set_stream
    accelerator.device_index = _on_gpu
    patch(torch.cuda, "set_device", lambda device: _select(_named(device).index))
    patch(torch.cuda, "get_device_name", lambda _: "pretend GPU")
    patch(Tensor, "record_stream", lambda tensor, stream: _label(tensor).recorded.add(stream))
    start = threading.Thread.start

    def start_with_gpu(thread: threading.Thread) -> None:
        work = thread.run

        def run() -> None:
            with _Devices(), _Operations():
                work()

        thread.run = run
        start(thread)

    patch(threading.Thread, "start", start_with_gpu)
    _Devices().__enter__()
    _Operations().__enter__()
