"""A software GPU in torch's `cuda` slot, for the CPU build and the CUDA build alike.

torch, transformers, accelerate and DeepSpeed take their real CUDA paths on it, unedited. The CPU
does the arithmetic, but the GPU is as strict as a real one:

* The host crashes if it reads the GPU's memory (`memory.h`), and mixing devices raises.
* Copies and the optimizer's step run as late as their stream allows (`streams.h`).
* `watch_waits` reports every time that the host waits for the GPU.

It says nothing about real kernels or speed. Its NCCL is gloo under another name, and its CUDA
graphs can't be made by `torch.compile`. It uses torch's private names, so it only fits the version
in constraints.txt.

Give a process the variables of `environment()`. There, `install()` has to come before torch is
imported, as in `python -m soft_gpu -m pytest` or `python -m soft_gpu train.py`.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import cache
from importlib import metadata
from pathlib import Path

HERE = Path(__file__).resolve().parent
BUILD = HERE.parents[1] / "build" / "soft_gpu"
LIBRARY, NUM_GPUS = "SOFT_GPU_LIBRARY", "SOFT_GPU_COUNT"


def obstacle() -> str | None:
    """Why the software GPU can't be used on this machine, if so."""
    if sys.platform != "linux":
        return "the software GPU needs Linux"
    return None if shutil.which("g++") else "the software GPU needs g++"


def environment(num_gpus: int = 1) -> dict[str, str]:
    """The variables for a machine with so many GPUs. The first call compiles for 20 seconds."""
    # transformers would download real CUDA kernels.
    return {LIBRARY: str(_built()), NUM_GPUS: str(num_gpus), "USE_HUB_KERNELS": "0"}


def _built() -> Path:
    torch = metadata.distribution("torch")
    sources = b"".join(path.read_bytes() for path in sorted([*HERE.glob("*.h"), HERE / "gpu.cpp"]))
    built = BUILD / f"{torch.version}-{hashlib.sha256(sources).hexdigest()[:12]}.so"
    BUILD.mkdir(parents=True, exist_ok=True)
    with (BUILD / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several tests may begin at once
        if not built.exists():
            home, unfinished = torch.locate_file("torch"), BUILD / "unfinished.so"
            command: list[str | Path] = [
                "g++",
                "-std=c++20",
                "-O1",
                "-shared",
                "-fPIC",
                HERE / "gpu.cpp",
            ]
            command += [f"-isystem{home}/include", f"-L{home}/lib", f"-Wl,-rpath,{home}/lib"]
            subprocess.run([*command, "-lc10", "-ltorch_cpu", "-o", unfinished], check=True)
            unfinished.rename(built)
    return built


def install() -> None:
    """Give this process its GPUs. That can't be undone."""
    assert "torch" not in sys.modules, "torch only looks for a GPU while it is imported"
    library()
    plug_in()


@cache
def library() -> ctypes.CDLL:
    """The first half of `install`, for a caller that imports torch itself."""
    loaded = ctypes.CDLL(os.environ[LIBRARY])
    loaded.bytes_used.restype = loaded.most_bytes_used.restype = ctypes.c_int64
    loaded.has_context.restype = ctypes.c_bool
    return loaded


def plug_in() -> None:
    """The second half of `install`."""
    from soft_gpu import torch_cuda

    gpus = [str(gpu) for gpu in range(int(os.environ[NUM_GPUS]))]
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", ",".join(gpus)).split(",")
    torch_cuda.plug_in(library(), len(set(gpus) & set(visible)))


def watch_waits(report: Callable[[str], None]) -> None:
    """Call `report` whenever the main thread waits for a GPU. It gets the innermost function
    outside torch, and the reason: "atoll.learner.learner:Learner.step: copy to host".
    """

    @ctypes.CFUNCTYPE(None, ctypes.c_char_p)
    def on_wait(why: bytes) -> None:
        if threading.current_thread() is not threading.main_thread():
            return
        frame = sys._getframe(1)
        while frame.f_globals["__name__"].partition(".")[0] in ("torch", "soft_gpu"):
            frame = frame.f_back
        report(f"{frame.f_globals['__name__']}:{frame.f_code.co_qualname}: {why.decode()}")

    library().call_on_wait(on_wait)
    atexit.register(lambda _: library().call_on_wait(None), on_wait)  # keeps it alive until then
