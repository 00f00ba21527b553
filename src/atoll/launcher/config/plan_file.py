"""Reads the file from which `atoll plan` predicts a run's time and cost.

The file is either written for `atoll plan` alone, or is a run file of `atoll up` (`sites.py`) with
further keys, such as the model's size. The classes in `prediction_input` define these keys.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from atoll.core.settings import SettingsError
from atoll.launcher.config.run_file import read_with
from atoll.launcher.config.sites import SYNCER, field_names, names_of, sites_in
from atoll.simulator import prediction_input


def read_setup(path: Path) -> prediction_input.Setup:
    """Read a file for `atoll plan`: `params`, the [[site]] tables, [syncer], and a budget."""
    return read_with(path, lambda plain: prediction_input.setup_from(_for_prediction(plain)))


def _for_prediction(plain: Mapping[str, Any]) -> dict[str, Any]:
    """Convert a run file's tables to the input of `prediction_input.setup_from`.

    This drops the keys that only `atoll up` reads. A file in which no site has `on` was written for
    `atoll plan` alone, and is returned unchanged.
    """
    tables = plain.get("site")
    if not isinstance(tables, list):
        return dict(plain)
    if not any(isinstance(table, dict) and "on" in table for table in tables):
        return dict(plain)
    file = sites_in(plain, "plan")  # raises for keys that neither command knows

    def only(table: Mapping[str, Any], kind: type) -> dict[str, Any]:
        return {key: value for key, value in table.items() if key in field_names(kind)}

    sites = [
        only(table, prediction_input.PredictedSite) | {"name": name}
        for table in tables
        for name in names_of(table["name"], table.get("count", 1))
    ]
    if not {"params", "model"} & {*plain} or not all("step_s" in site for site in sites):
        raise SettingsError(
            "`atoll plan` needs the model's size and the sites' speed: add params = 1e9 at the "
            "top, and step_s = 2 and up_mbit_s = 100 to each [[site]], with your own values"
        )
    length = {}
    if "tokens" not in plain and "steps" not in plain:  # use the run's length instead
        run, job = file.settings["run"], file.settings.get("job", {})
        steps = run.get("budget_steps", job.get("steps", 0))
        length = {"tokens": run.get("budget_tokens", 0), "steps": steps}
    syncer = only(plain.get(SYNCER, {}), prediction_input.SyncerPlace)
    return {**length, **only(plain, prediction_input.Setup), SYNCER: syncer, "site": sites}
