"""Several learners in one process, as in a notebook."""

from __future__ import annotations

import subprocess
import sys

import pytest

FIRST_USE = """
import os, sys, threading
import msgspec
from atoll.core.settings import ProtocolSettings
from atoll.learner.run_terms import terms_from

sys.setswitchinterval(1e-6)
together = threading.Barrier(8)

def read():
    together.wait()
    terms_from({"protocol": msgspec.to_builtins(ProtocolSettings())})

for attempt in range(40):
    if os.fork() == 0:  # only a process's first use can crash
        threads = [threading.Thread(target=read) for _ in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        os._exit(0)
    _, status = os.wait()
    assert status == 0, f"attempt {attempt} has crashed"
"""


@pytest.mark.slow
def test_learners_can_read_the_settings_at_the_same_time() -> None:
    """The process used to crash in every third attempt."""
    subprocess.run([sys.executable, "-c", FIRST_USE], check=True)
