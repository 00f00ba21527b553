"""Runs a script, or a module after `-m`, on the software GPU."""

import runpy
import sys

import soft_gpu

soft_gpu.install()
if sys.argv[1] == "-m":
    del sys.argv[:2]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)
else:
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
