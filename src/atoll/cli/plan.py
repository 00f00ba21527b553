"""`atoll plan`: predict the speed, the traffic and the cost of a run at several sites.

The user describes the sites with options, or in a TOML file. `simulator/predict.py` makes the
`Prediction`, which is printed as JSON or as a table (`plan_table.py`). Nothing is started.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Any

import typer

from atoll.cli.output import AsJson, print_json
from atoll.cli.plan_table import show_prediction
from atoll.cli.quantities import parse_count
from atoll.core.quality import short_run_warning
from atoll.core.settings import SettingsError
from atoll.launcher.config.lookup import file_of_run
from atoll.launcher.config.plan_file import read_setup
from atoll.simulator.predict import predict
from atoll.simulator.prediction import Prediction
from atoll.simulator.prediction_input import setup_from


def plan(
    context: typer.Context,
    description: Annotated[
        Path | None,
        typer.Argument(help=r"A run, or a TOML file with [\[site]] tables, if sites differ."),
    ] = None,
    model: Annotated[
        str,
        typer.Option(help="A model's name on the Hugging Face Hub, or its directory."),
    ] = "",
    params: Annotated[str, typer.Option(help="Without --model: its size, such as 12B.")] = "",
    lora_rank: Annotated[
        int,
        typer.Option(
            min=0, help="Only LoRA adapters of this rank are trained.", show_default=False
        ),
    ] = 0,
    pretrained: Annotated[
        bool, typer.Option("--pretrained", help="All sites load the same pretrained model.")
    ] = False,
    sites: Annotated[int, typer.Option(min=1, help="Number of sites.")] = 4,
    step_s: Annotated[
        float,
        typer.Option(
            help="Seconds per step with your training config. Required without a file.",
            show_default=False,
        ),
    ] = 0.0,
    gpus: Annotated[int, typer.Option(min=1, help="GPUs per site.")] = 8,
    step_tokens: Annotated[
        str, typer.Option(help="Tokens per step with your training config.")
    ] = "1M",
    up_mbit_s: Annotated[float, typer.Option(help="Upload speed of a site; 0: no limit.")] = 1000,
    down_mbit_s: Annotated[float, typer.Option(help="Download speed; 0: same as upload.")] = 0.0,
    latency_ms: Annotated[
        float, typer.Option(help="One-way delay from a site to the syncer.")
    ] = 40,
    interruptions: Annotated[
        float, typer.Option(help="Interruptions per site per hour (spot machines).")
    ] = 0.0,
    return_s: Annotated[
        float, typer.Option(help="Seconds until an interrupted site comes back.")
    ] = 600,
    syncer_mbit_s: Annotated[
        float, typer.Option(help="Speed of the syncer's link; 0: no limit.")
    ] = 0.0,
    price: Annotated[float, typer.Option(help="Hourly price per site.")] = 0.0,
    egress: Annotated[float, typer.Option(help="Price per GB of outgoing traffic.")] = 0.0,
    bucket: Annotated[
        float | None,
        typer.Option(metavar="PRICE", help="Assume a bucket with this price per GB downloaded."),
    ] = None,
    tokens: Annotated[
        str, typer.Option(help="Tokens to train on, such as 1T. Default: 20 per parameter.")
    ] = "",
    steps: Annotated[
        int,
        typer.Option(
            min=0, help="Steps in your training config, instead of --tokens.", show_default=False
        ),
    ] = 0,
    accumulation: Annotated[
        int,
        typer.Option(min=1, help="Your config's gradient accumulation, which the sites divide."),
    ] = 1,
    as_json: AsJson = False,
) -> None:
    """Estimate a run's time, bandwidth, memory and cost."""
    if description is not None:
        _refuse_options(description, context)
        # The argument may also be a run's name or folder.
        description = file_of_run(str(description), None) or description
        predicted = predict(read_setup(description))
    else:
        if not (model or params):
            raise _missing_option_error("--params", example="12B, or --model openai-community/gpt2")
        if not step_s:
            raise _missing_option_error("--step-s", example="3")
        # Build the tables that a TOML file would have, with identical sites.
        site = {
            "step_s": step_s,
            "gpus": gpus,
            "step_tokens": parse_count(step_tokens, "--step-tokens"),
            "up_mbit_s": up_mbit_s,
            "down_mbit_s": down_mbit_s or up_mbit_s,
            "latency_ms": latency_ms,
            "interruptions_per_hour": interruptions,
            "return_s": return_s,
            "price_per_hour": price,
            "egress_per_gb": egress,
        }
        request: dict[str, Any] = {
            "model": model,
            "params": parse_count(params, "--params") if params else 0,
            "lora_rank": lora_rank,
            "pretrained": pretrained,
            "site": [site | {"name": f"site-{number}"} for number in range(1, sites + 1)],
            "syncer": {
                "egress_per_gb": egress,
                "up_mbit_s": syncer_mbit_s,
                "down_mbit_s": syncer_mbit_s,
            },
            "bucket": None if bucket is None else {"egress_per_gb": bucket},
            "tokens": parse_count(tokens, "--tokens") if tokens else 0,
            "steps": steps,
            "accumulation": accumulation,
        }
        predicted = predict(setup_from(request))
    if as_json:
        print_json(_json_document(predicted))
    else:
        show_prediction(predicted)
    if predicted.trouble:  # the reason why this run wouldn't work
        raise typer.Exit(1)


def _missing_option_error(option: str, example: str) -> SettingsError:
    return SettingsError(
        f"{option} is missing: pass it (for example, {option} {example}), or pass a "
        "TOML file with [[site]] tables (see examples/plan)"
    )


def _refuse_options(description: Path, context: typer.Context) -> None:
    """Raise SettingsError if the user passed both a file and options that describe the run."""
    others = [name for name in context.params if name not in ("description", "as_json")]
    sources = {name: context.get_parameter_source(name) for name in others}
    passed = [name for name, source in sources.items() if source and source.name == "COMMANDLINE"]
    if passed:
        options = ", ".join(f"--{name.replace('_', '-')}" for name in passed)
        raise SettingsError(f"{description} already sets the sites and budget: remove {options}")


JSON_FIELDS = (
    "cost",
    "trouble",
    "division",
    "goodput",
    "tokens_s",
    "hours",
    "up_bytes_s",
    "down_bytes_s",
    "learner_bytes",
    "learner_cores",
    "learner_s",
    "rule",
    "cores",
    "num_mergers",
    "memory_bytes",
    "disk_bytes",
    "disk_bytes_s",
    "rollback_bytes",
    "start_s",
    "times_data_parallel",
)
"""The fields of `Prediction` that `--json` prints."""


def _json_document(predicted: Prediction) -> dict[str, Any]:
    """What `--json` prints."""
    slow_links = predicted.interval.too_slow
    return {
        "command": "plan",
        "trained_params": predicted.setup.params,
        "sync_interval": predicted.H,  # the steps between two merges of the same weights
        "first_sync_interval": predicted.first_H,
        "fragments": predicted.P,  # how many pieces the model is merged in
        # How the values are encoded on their way to and from the syncer.
        "uplinks": {site.name: predicted.uplink_of(site) for site in predicted.setup.sites},
        "downlink": predicted.downlink,
        "rounds": predicted.extent.rounds,
        "outlook": [*filter(None, [short_run_warning(predicted.extent)])],
        "too_slow": {name: needed_mbit_s for name, (_, needed_mbit_s) in slow_links.items()},
        **{name: getattr(predicted, name) for name in JSON_FIELDS},
    }
