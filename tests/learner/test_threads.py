"""Several learners in one process, as in a notebook."""

from __future__ import annotations

import subprocess
import sys

import pytest

FIRST_USE = """
import sys, threading
import msgspec
from atoll.core.settings import ProtocolSettings
from atoll.learner.run_terms import terms_from

sys.setswitchinterval(1e-6)
together = threading.Barrier(8)

def read():
    together.wait()
    terms_from({"protocol": msgspec.to_builtins(ProtocolSettings())})

threads = [threading.Thread(target=read) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
"""


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_learners_can_read_the_settings_at_the_same_time() -> None:
    """The process used to crash in every third attempt."""
    for _ in range(8):
        subprocess.run([sys.executable, "-c", FIRST_USE], check=True)
