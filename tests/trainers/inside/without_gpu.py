"""Lets a trainer's environment work without a GPU. Python imports this at the start of a process.

What only one trainer needs is in the `stand_ins.py` of its row.
"""

import gc
import importlib.util
import os
import runpy
import sys
from types import ModuleType

from probe import after_import

gc.set_threshold(50_000)  # with the default, a quarter of an import is garbage collection

# PyPI's torchvision has operators that need torch's CUDA build, and this module describes them.
# They are for detection, which no row does.
sys.modules["torchvision._meta_registrations"] = ModuleType("_meta_registrations")

if "SOFT_GPU_LIBRARY" in os.environ:
    import soft_gpu

    soft_gpu.library()
    after_import("torch", lambda _: soft_gpu.plug_in())
    # Without its CUDA kernels, bitsandbytes uses the portable ones, which are plain torch.
    sys.modules["bitsandbytes.backends.cuda.ops"] = ModuleType("ops")

if importlib.util.find_spec("stand_ins"):
    runpy.run_module("stand_ins")
