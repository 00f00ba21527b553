"""Is the check right that a run fits into memory and onto the disk? With real processes, on Linux.

memory   the estimate for a site and a syncer on one machine, beside their measured peaks
short    a site's memory per parameter if memory is short, from two sizes of the model
disk     runs on small disks: each has to finish, or be refused before its first step. This
mounts a tmpfs, in a namespace of its own

python benchmarks/fits.py [memory short disk]
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from _common import machine, write_results

SITE = Path(__file__).resolve().with_name("_paced_site.py")
ATOLL = (sys.executable, "-m", "atoll")
LAYER_PARAMS = 2048 * 2048
DISK_CASES = ((12, 300, 12.5), (2, 40, 16), (2, 40, 26), (2, 800, 45), (2, 800, 60))
"""The model's layers, the run's steps, and the disk's bytes per parameter. In so small a model,
parity files double the syncer's files."""
LIMIT_S = 300
IN_NAMESPACE = "FITS_IN_NAMESPACE"


def peaks(num_layers: int, **variables: str) -> dict[str, int]:
    """Train one site beside a syncer for four rounds. Returns what the site has measured."""
    with tempfile.TemporaryDirectory() as folder:
        run = Path(folder, "reef")
        init = [*ATOLL, "init", str(run), "--steps", "100000", "--sites", "1"]
        subprocess.run(init, check=True, capture_output=True)
        quiet: Any = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        with subprocess.Popen([*ATOLL, "syncer", str(run)], **quiet) as syncer:
            variables |= {"LAYERS": str(num_layers), "STEP_S": str(num_layers / 200)}
            variables |= {"SYNCER": str(syncer.pid), "ATOLL_INVITE": str(run / "run.invite")}
            try:
                printed = subprocess.check_output(
                    [sys.executable, SITE], env=os.environ | variables, timeout=LIMIT_S
                )
            finally:
                syncer.terminate()
    measured: dict[str, int] = json.loads(printed)
    return measured


def memory() -> list[dict[str, Any]]:
    rows = []
    for num_layers, is_new in (12, ""), (12, "yes"), (30, ""), (30, "yes"), (60, ""):
        row = peaks(num_layers, IS_NEW=is_new)
        ratio = (row["site_estimate"] + row["syncer_estimate"]) / (row["site"] + row["syncer"])
        rows.append({**row, "is_new": bool(is_new), "estimate_to_peak": round(ratio, 3)})
        print(rows[-1], flush=True)
    return rows


def short() -> list[dict[str, Any]]:
    """Each site sees 1 GB and 7 bytes per parameter of free memory."""
    small, large = rows = [
        peaks(num_layers, FREE_BYTES=str(10**9 + 7 * num_layers * LAYER_PARAMS))
        for num_layers in (24, 60)
    ]
    growth = {key: large[key] - small[key] for key in ("site", "buffers", "params")}
    slope = (growth["site"] - growth["buffers"]) / growth["params"]
    print(*rows, f"{slope:.2f} bytes per parameter, without the buffers that a GPU holds", sep="\n")
    return [*rows, {"bytes_per_param": round(slope, 2)}]


def on_small_disk(num_layers: int, steps: int, bytes_per_param: float) -> dict[str, Any]:
    size = round(bytes_per_param * num_layers * LAYER_PARAMS)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size}", "none", folder], check=True)

        def atoll(*words: str) -> subprocess.CompletedProcess[str]:
            variables = os.environ | {"LAYERS": str(num_layers), "STEP_S": str(num_layers / 40)}
            command = ["timeout", "--signal=INT", str(LIMIT_S), *ATOLL, *words]
            return subprocess.run(
                command, cwd=folder, env=variables, capture_output=True, text=True, check=False
            )

        try:
            up = atoll(
                "up",
                "--name=reef",
                "--site=here",
                f"--steps={steps}",
                "--",
                sys.executable,
                str(SITE),
            )
            down = atoll("down", "reef", *(["--discard"] if up.returncode else []))
        finally:
            subprocess.run(["umount", "--lazy", folder], check=True)
    said = " ".join(up.stderr.split())
    outcome = "failed"
    if (up.returncode, down.returncode) == (0, 0):
        outcome = "finished with a warning" if "warns" in said else "finished"
    elif up.returncode == 2 and "disk is too small" in said:
        outcome = "refused"
    if outcome != "finished":
        print(f"  {said[-700:]}")
    case = {"params": num_layers * LAYER_PARAMS, "steps": steps, "bytes_per_param": bytes_per_param}
    return {**case, "outcome": outcome}


def disk() -> list[dict[str, Any]]:
    rows = []
    for case in DISK_CASES:
        rows.append(on_small_disk(*case))
        print(rows[-1], flush=True)
    return rows


def main() -> None:
    parts = {"memory": memory, "short": short, "disk": disk}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="|".join(parts))
    for name in parser.parse_args().parts or parts:
        if name == "disk" and IN_NAMESPACE not in os.environ:
            unshare = ["unshare", "--map-root-user", "--mount", "env", f"{IN_NAMESPACE}=1"]
            subprocess.run([*unshare, sys.executable, __file__, name], check=True)
        else:
            write_results(f"fits_{name}", "cpu", {"machine": machine(), "rows": parts[name]()})


if __name__ == "__main__":
    main()
