"""Runs an unedited script, and notes what it trains on: `counted.py FILE MODEL script.py ...`.

FILE gets a line for each batch that goes through the class MODEL in training: its size, the clock,
and the process's CPU time. With ROW_S in the environment, each sample also takes that long.
"""

import os
import runpy
import sys
import time
from pathlib import Path
from typing import Any

import torch
from accelerate import DistributedType

_, file, model_class, *sys.argv = sys.argv


def count(module: torch.nn.Module, _: Any, output: Any) -> None:
    if type(module).__name__ == model_class and module.training and torch.is_grad_enabled():
        parts = [output] if isinstance(output, torch.Tensor) else output[:]
        num_rows = len(next(part for part in parts if part.dim()))
        time.sleep(num_rows * float(os.environ.get("ROW_S", "0")))
        with Path(file).open("a") as lines:
            print(num_rows, time.time(), time.process_time(), file=lines)


DistributedType.TPU = DistributedType.XLA  # `run_clm_no_trainer.py` still uses the old name
torch.nn.modules.module.register_module_forward_hook(count)
runpy.run_path(sys.argv[0], run_name="__main__")
