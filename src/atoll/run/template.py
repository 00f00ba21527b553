"""The run file that `atoll init` writes: the most important settings, with explanations.

The rest keep their defaults. When the run starts, the syncer writes a complete list to run.toml.
"""

from __future__ import annotations

from atoll.core.settings import SettingsError, usual_H

PORT = 7420
"""The syncer's default port."""
OWN = "own"
"""The preset for users who bring their own model and training loop."""
BUDGETS = {"tiny": 2_000_000, "micro": 5_000_000, "small": 20_000_000}
RATES = {"tiny": "3e-3", "micro": "3e-3", "small": "2e-3"}
RECIPES = {
    "default": {
        "uplink": '# uplink = "int4"',
        "rounds": "# H = {H}",
        "receipt": '# receipt = "auto"',
        "merge": "",
    },
    # Everything that the paper states. It doesn't give its outer learning rate and momentum.
    "paper": {
        "uplink": 'uplink = "bf16"',
        "rounds": "H = 24\n# As in the paper: a constant H, one fragment per step, two in flight.\n"
        'first_H = "H"\nP = 24\ntau = 2',
        "receipt": '# "paper" overwrites them, and drops work that missed its merge.\n'
        'receipt = "paper"',
        "merge": '[merge]\nrule = "rda"\ndownlink_codec = "bf16"\n\n',
    },
}
"""The lines in which the recipes differ."""


def run_file_text(
    run: str,
    port: int,
    host: str,
    learners: int,
    preset: str,
    tokens: int = 0,
    steps: int = 0,
    standby: str = "",
    recipe: str = "default",
) -> str:
    """The run file, with comments. Every preset except `own` has a default budget."""
    if preset not in (*BUDGETS, OWN):
        known = ", ".join(BUDGETS)
        raise SettingsError(f"preset = {preset!r}: use {known}, or {OWN} for your own model")
    if recipe not in RECIPES:
        raise SettingsError(f"recipe = {recipe!r}: use {' or '.join(RECIPES)}")
    if tokens and steps:
        raise SettingsError("--tokens and --steps: use only one of them")
    if learners < 1:
        raise SettingsError(f"learners = {learners}: set it to 1 or more")
    tokens = tokens or (0 if steps else BUDGETS.get(preset, 0))
    return (TEXT if preset == OWN else TEXT + TRAINER).format(
        run=run,
        port=port,
        standby=f'standby = "{standby}"' if standby else '# standby = ""',
        host=host,
        learners=learners,
        preset=preset,
        budget=f"budget_tokens = {tokens:_}" if tokens else f"budget_steps = {steps:_}",
        rate=RATES.get(preset, ""),
        **{name: lines.format(H=usual_H(learners)) for name, lines in RECIPES[recipe].items()},
    )


TEXT = """\
# Settings for run '{run}'. Commented-out settings show their defaults. docs/settings.md explains
# the rest, and run.toml lists them all once the run has started. Don't edit run.toml.
#
# The syncer reads this file and passes it on to the learners. Once the run has started, you can
# still raise the budget and change data, shares, max_held_s, K, on_quorum_loss, guest_share and
# [service] (except host, port and standby). Changes take effect when you restart the syncer.

# How learners encode what they send: int4 (smallest), int8, bf16 or fp32.
{uplink}

# Seed for the initial weights and the order of the data.
seed = 1

[run]
run = "{run}"
# The run's length, as budget_tokens or budget_steps. It counts the merged work of all learners.
# With 0, the length comes from the config of a Trainer, Lightning or torchtitan.
{budget}
# If sites have different kinds of data, each counts by its share, whatever the site's speed. Atoll
# notices that by itself, but "alike" or "unlike" is safer if you know.
# data = "auto"

[protocol]
# How many learners you expect. More or fewer may join.
M = {learners}
# How many learners a merge needs: a number, or "all".
K = 1
# Steps between merges of each fragment.
{rounds}
# What a learner does with the steps it takes during a merge: overwrite or keep. "auto" overwrites
# them for new models, and keeps them for pretrained ones.
{receipt}

{merge}[service]
# Where the syncer listens.
host = "{host}"
port = {port}
# host:port of a second syncer that can take over.
# `atoll init --standby` also adds it to the invite.
{standby}
"""
TRAINER = """\

# Everything below is for the built-in trainer: `atoll learner` and `atoll up`.

[train]
# Sequences per step, each model.context tokens long. `atoll learner` can override this per site.
batch_size = 8
# cpu, cuda, cuda:1 or mps.
device = "cpu"

[train.model]
# tiny (0.1 million parameters), micro (0.4 million) or small (1 million).
preset = "{preset}"

[train.data]
# stdlib (Python's own source), text or huggingface. The last two need a path here, and
# `atoll learner --data PATH` at each site.
kind = "stdlib"
# path = ""

[train.optimizer]
# The peak learning rate. Its schedule follows the progress of the whole run.
learning_rate = {rate}

[local]
# How many learners `atoll up` starts on this machine.
learners = {learners}
"""
