"""The run file that `atoll init` writes: the most important settings, with explanations.

The rest keep their defaults. When the run starts, the syncer writes a complete list to run.toml.
"""

from __future__ import annotations

from atoll.core.settings import SettingsError
from atoll.launcher.config.run_file import parse

PORT = 7420
"""The syncer's default port."""


def run_file_text(
    run: str,
    port: int,
    host: str,
    learners: int,
    tokens: int = 0,
    steps: int = 0,
    standby: str = "",
    recipe: str = "default",
) -> str:
    """Return the text of a commented run file. Raises SettingsError for invalid values."""
    if tokens and steps:
        raise SettingsError("--tokens and --steps: use only one of them")
    if learners < 1:
        raise SettingsError(f"a run can't have {learners} sites: it needs 1 or more")
    # Refuse a bad name, budget or recipe before anything is written.
    run_table = {"run": run, "budget_tokens": tokens, "budget_steps": steps}
    parse({"recipe": recipe, "run": run_table, "protocol": {"M": learners}})
    return TEXT.format(
        run=run,
        port=port,
        standby=f'standby = "{standby}"' if standby else '# standby = ""',
        host=host,
        learners=learners,
        budget=f"budget_tokens = {tokens:_}" if tokens else f"budget_steps = {steps:_}",
        recipe=recipe,
    )


TEXT = """\
# Settings for run '{run}'. Commented-out settings show their defaults.
# docs/reference/settings.md explains all settings. Once the run has started, run.toml lists their
# values. Don't edit run.toml.
#
# The syncer reads this file and passes it on to the sites. Once the run has started, you can
# still raise the budget and change data, shares, max_held_s, patience_s, K, on_quorum_loss,
# guest_share, [job] and [service] (except host, port and standby). Changes take effect when you
# restart the syncer.

# To have `atoll up {run}` start everything, add a [[site]] table for each site
# (docs/guides/run-file.md).

# The defaults: "default", or "paper" for the settings of the Decoupled DiLoCo paper.
recipe = "{recipe}"

[run]
run = "{run}"
# The run's length, as budget_tokens or budget_steps. It counts the work of all sites.
# With 0, the run is as long as the sites' training would be on one machine.
{budget}
# With "own", each site has its own data, and their epochs add up. If they have different kinds of
# data, each counts by its share, whatever the site's speed. Atoll notices that by itself, but
# "iid" or "non-iid" in place of "own" is safer if you know.
# data = "auto"

[protocol]
# How many sites you expect. More or fewer may join.
M = {learners}
# How many sites a merge needs: a number, or "all".
K = 1

[service]
# Where the syncer listens.
host = "{host}"
port = {port}
# host:port of a second syncer that can take over.
# `atoll init --standby` also adds it to the invite.
{standby}
"""
