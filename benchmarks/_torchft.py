"""An environment with torchft, on top of this one. Atoll itself doesn't depend on torchft."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
from importlib.metadata import version
from pathlib import Path

PACKAGE, VERSION = "torchft-nightly", "2026.10.26"
OPENTELEMETRY = "opentelemetry-sdk<1.40"
"""torchft imports a class that later versions have dropped."""
VENV = Path(__file__).resolve().parents[1] / "build" / "torchft"


def install() -> Path:
    """Make the environment if it is missing. Returns its Python."""
    python = VENV / "bin" / "python"
    if not python.with_name("torchft_lighthouse").exists():
        subprocess.run([sys.executable, "-m", "venv", str(VENV)], check=True)
        ours = sysconfig.get_path("purelib")
        theirs = Path(sysconfig.get_path("purelib", vars={"base": str(VENV)}))
        (theirs / "under.pth").write_text(f"import site; site.addsitedir({ours!r})\n")
        wanted = f"{PACKAGE}=={VERSION}", f"torch=={version('torch').partition('+')[0]}"
        subprocess.run([python, "-m", "pip", "install", "-q", *wanted, OPENTELEMETRY], check=True)
    return python
