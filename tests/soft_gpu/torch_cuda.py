"""What torch's CUDA build has in Python and in its bindings, and its CPU build lacks."""

from __future__ import annotations

import ctypes
import os
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from typing import Any, Self

import torch
import torch.distributed as dist
from torch import Tensor, accelerator
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import soft_gpu

GPU = SimpleNamespace(
    name="software GPU", major=8, minor=6, total_memory=24 << 30, multi_processor_count=80
)
KERNELS = torch.library.Library("aten", "IMPL")


def plug_in(library: ctypes.CDLL, num_gpus: int) -> None:
    with _silenced():  # torch warns that the kernels of the collectives are replaced
        library.plug_in(num_gpus)
    _add_devices(num_gpus)
    _add_streams()
    _add_graphs()
    _add_sync_warnings()
    _add_memory(library)
    _add_half_softmax()
    _add_data_parallel()
    _add_nccl()


@contextmanager
def _silenced() -> Iterator[None]:
    """Discard what C++ writes to standard error."""
    stderr, nowhere = os.dup(2), os.open(os.devnull, os.O_WRONLY)
    os.dup2(nowhere, 2)
    try:
        yield
    finally:
        os.dup2(stderr, 2)
        os.close(stderr)
        os.close(nowhere)


def _do_nothing(*_: object, **__: object) -> None:
    pass


def _gpu_of(device: Any) -> int:
    return torch.cuda._get_device_index(device, optional=True)


def _add_devices(num_gpus: int) -> None:
    def exchange_device(gpu: int) -> int:
        return -1 if gpu < 0 else torch._C._accelerator_exchangeDevice(gpu)

    torch.version.cuda = "13.0"
    torch._C._has_cudnn = False
    torch.backends.cudnn._cudnn = None
    torch._C._cuda_init = torch._C._cuda_getArchFlags = _do_nothing
    torch._C._cuda_canDeviceAccessPeer = lambda *_: True
    torch._C._cuda_getDeviceCount = lambda: num_gpus
    torch._C._cuda_getDevice = torch._C._accelerator_getDeviceIndex
    torch._C._cuda_setDevice = torch._C._accelerator_setDeviceIndex
    torch._C._cuda_synchronize = accelerator.synchronize
    torch.cuda._queued_calls.clear()  # they check the driver
    torch.cuda._exchange_device = exchange_device
    torch.cuda._maybe_exchange_device = partial(exchange_device)  # Dynamo needs two objects
    torch.cuda._device_count_nvml = lambda: -1
    torch.cuda._get_device_properties = lambda _: GPU
    torch.cuda.default_generators = (torch.Generator(),) * num_gpus
    torch.cuda.nvtx.range_push = torch.cuda.nvtx.range_pop = _do_nothing


class Stream(torch.Stream):
    def __new__(cls, device: Any = None, priority: int = 0, **ids: int) -> Self:
        if ids:
            return super().__new__(cls, **ids)
        return super().__new__(cls, torch.device("cuda", _gpu_of(device)))


class Event(torch.Event):
    def __new__(cls, enable_timing: bool = False, **_: bool) -> Self:
        return super().__new__(cls, "cuda", enable_timing=enable_timing)


def _add_streams() -> None:
    def ids_of_current_stream(gpu: int) -> tuple[int, int, int]:
        stream = torch._C._accelerator_getStream(gpu)
        return stream.stream_id, stream.device_index, stream.device_type

    torch.cuda.Stream, torch.cuda.Event = Stream, Event
    torch._C._cuda_getCurrentStream = ids_of_current_stream
    torch._C._cuda_getDefaultStream = lambda gpu: (0, *ids_of_current_stream(gpu)[1:])
    torch._C._cuda_setStream = lambda **ids: accelerator.set_stream(torch.Stream(**ids))
    torch._C._cuda_getCurrentRawStream = _do_nothing


class Graph(TorchDispatchMode):
    """A CUDA graph. A replay repeats the captured operations on the same memory, and calls none of
    the Python code around them. Nothing is written in place during the capture.
    """

    is_capturing = False

    def capture_begin(self, *_: object, **__: object) -> None:
        self._operations, Graph.is_capturing = [], True
        self.__enter__()

    def capture_end(self) -> None:
        self.__exit__(None, None, None)
        Graph.is_capturing = False

    def __torch_dispatch__(self, operation, _, args=(), options=None):
        run = partial(operation, *args, **options or {})
        if operation._schema.is_mutable:
            self._operations.append((run, []))
            return args[0] if operation._schema.returns else None
        result = run()
        if operation.namespace == "aten" and not operation.is_view:
            self._operations.append((run, tree_leaves(result)))
        return result

    @torch.no_grad()
    def replay(self) -> None:
        for run, outputs in self._operations:
            for output, values in zip(outputs, tree_leaves(run()), strict=False):
                output.copy_(values)


def _add_graphs() -> None:
    torch.cuda.CUDAGraph = Graph
    torch.cuda.graphs._cuda_isCurrentStreamCapturing = lambda: Graph.is_capturing
    torch._C._host_emptyCache = _do_nothing


def _add_sync_warnings() -> None:
    def warn(_: str) -> None:
        warnings.warn("called a synchronizing CUDA operation", stacklevel=2)

    torch._C._cuda_set_sync_debug_mode = lambda _: soft_gpu.watch_waits(warn)


def _add_memory(library: ctypes.CDLL) -> None:
    resize_on_host = torch.UntypedStorage.resize_

    def statistics(device: Any = None) -> dict[str, Any]:
        gpu = _gpu_of(device)
        used = {"all": {"current": library.bytes_used(gpu), "peak": library.most_bytes_used(gpu)}}
        return {"allocated_bytes": used, "reserved_bytes": used, "active_bytes": used}

    def free_and_total(gpu: int) -> tuple[int, int]:
        return GPU.total_memory - library.bytes_used(gpu), GPU.total_memory

    def resize(storage: torch.UntypedStorage, size: int) -> torch.UntypedStorage:
        if storage.device.type != "cuda":
            return resize_on_host(storage, size)
        library.resize_to(ctypes.c_void_p(storage._cdata), ctypes.c_int64(size))
        return storage

    def move(storage: torch.UntypedStorage, *, device: Any, **_: bool) -> torch.UntypedStorage:
        as_bytes = torch.empty(0, dtype=torch.uint8, device=storage.device).set_(storage)
        return as_bytes.to(device).untyped_storage()

    torch._C._cuda_memoryStats = statistics
    torch._C._cuda_emptyCache = torch._C._accelerator_emptyCache = _do_nothing
    torch._C._cuda_resetPeakMemoryStats = torch._C._cuda_ipc_collect = _do_nothing
    torch._C._accelerator_isAllocatorInitialized = lambda: False
    torch.cuda._cudart = SimpleNamespace(cudaMemGetInfo=free_and_total)
    torch.UntypedStorage.resize_, torch.UntypedStorage.to = resize, move


def _add_half_softmax() -> None:
    """On CUDA, softmax can turn fp16 into fp32 in one kernel. The CPU's kernels can't."""

    def convert_first(kernel: Any, values: Tensor, dim: int, dtype: Any = None) -> Tensor:
        return kernel(values.to(dtype or values.dtype), dim, False)

    KERNELS.impl("softmax.int", partial(convert_first, torch._softmax), "AutogradCUDA")
    KERNELS.impl("log_softmax.int", partial(convert_first, torch._log_softmax), "AutogradCUDA")


def _add_data_parallel() -> None:
    def scatter(tensor: Tensor, gpus: Sequence[int], sizes: Any, dim: int, _: Any) -> list[Tensor]:
        parts = tensor.chunk(len(gpus), dim) if sizes is None else tensor.split(sizes, dim)
        return [part.cuda(gpu) for part, gpu in zip(parts, gpus, strict=False)]

    def gather(tensors: Sequence[Tensor], dim: int, gpu: int) -> Tensor:
        return torch.cat([part.cpu() if gpu == -1 else part.cuda(gpu) for part in tensors], dim)

    def broadcast(tensors: Sequence[Tensor], gpus: Sequence[int], _: int) -> list[list[Tensor]]:
        return [[tensor.cuda(gpu) for tensor in tensors] for gpu in gpus]

    torch._C._scatter, torch._C._gather, torch._C._broadcast_coalesced = scatter, gather, broadcast


def _add_nccl() -> None:
    """A group that asks for NCCL is gloo underneath. It says "nccl", and refuses host tensors."""
    c10d = dist.distributed_c10d
    new_group, backend_config = c10d._new_process_group_helper, c10d.get_backend_config
    device_for_objects, default_device = c10d._get_object_coll_device, c10d._get_pg_default_device
    only_for_gpus = set[dist.ProcessGroup]()

    def new_gloo_group(size: int, rank: int, ranks: Any, backend: str, *args: Any, **options: Any):
        if "nccl" not in backend and backend != "undefined":
            return new_group(size, rank, ranks, backend, *args, **options)
        options["backend_options"] = None
        group, store = new_group(size, rank, ranks, dist.Backend("gloo"), *args, **options)
        if isinstance(group, dist.ProcessGroup):  # unless this process isn't a member
            c10d._world.pg_map[group] = (dist.Backend("nccl"), store)
            if "cpu:" not in backend:
                only_for_gpus.add(group)
        return group, store

    def is_nccl(group: dist.ProcessGroup | None) -> bool:
        return (group or dist.group.WORLD) in only_for_gpus

    def refuse_host_tensors(name: str) -> None:
        own = getattr(dist.ProcessGroup, name)

        def collective(group: dist.ProcessGroup, tensors: Any, *args: Any, **options: Any) -> Any:
            first = tensors
            while isinstance(first, list):
                first = first[0]
            if is_nccl(group) and first.is_cpu:
                raise RuntimeError("No backend type associated with device type cpu")
            return own(group, tensors, *args, **options)

        setattr(dist.ProcessGroup, name, collective)

    def all_to_all(group: dist.ProcessGroup, outputs: Any, inputs: Any, *options: Any) -> Any:
        """Unlike gloo, NCCL takes a list of tensors with different sizes."""
        sizes = [[part.numel() for part in parts] for parts in (outputs, inputs)]
        sent = torch.cat([part.flatten() for part in inputs])
        received = sent.new_empty(sum(sizes[0]))
        work = group.alltoall_base(received, sent, *sizes, *options)
        work.wait()
        for output, values in zip(outputs, received.split(sizes[0]), strict=True):
            output.copy_(values.view_as(output))
        return work

    dist.ProcessGroup.alltoall = all_to_all
    for name in ("broadcast", "allreduce", "allgather", "send", "recv"):
        refuse_host_tensors(name)
    c10d._new_process_group_helper = new_gloo_group
    c10d._get_object_coll_device = lambda group=None: (
        "cuda" if is_nccl(group) else device_for_objects(group)
    )
    c10d._get_pg_default_device = lambda group=None: (
        torch.device("cuda") if is_nccl(group) else default_device(group)
    )
    dist.get_backend_config = c10d.get_backend_config = lambda group=None: (
        "cuda:nccl" if is_nccl(group) else backend_config(group)
    )
    dist.is_nccl_available = c10d.is_nccl_available = lambda: True
    torch.cuda.nccl.version = lambda: (2, 28, 0)
