"""Lets LLaMA-Factory run on Python 3.14, which it doesn't support yet."""

import multiprocessing
import os

os.environ["DISABLE_VERSION_CHECK"] = "1"  # it asks for a release of `datasets` that fails on 3.14
multiprocessing.set_start_method("fork")  # its collator can't be pickled
