"""Prints the prediction of `atoll plan` as a table.

Each site trains for H steps per *round*. In a round, the *syncer* (the run's coordinator) merges
all the sites' updates once. Slow links need longer rounds. *Goodput* is the share of the sites'
time that goes into steps that are merged. A run's first rounds are shorter than H steps, so they
need more bandwidth: that is what "at first" means in the table.

Each `_..._row` function below words one subject, as rows of a label, a value and a note.
`predicted.setup` is the user's description of the run, and `predicted.interval` is the round length
that its links and its syncer need.
"""

from __future__ import annotations

from dataclasses import replace
from statistics import fmean
from typing import NamedTuple

from rich.markup import escape
from rich.table import Table

from atoll.cli.output import table_console
from atoll.cli.quantities import short_duration
from atoll.core.ids import USUAL
from atoll.core.method.interval_texts import WITH_BITS, bottleneck, shown_links
from atoll.core.quality import ROUND_TRIALS, short_run_warning
from atoll.core.settings import usual_H
from atoll.core.wording import shown_speed
from atoll.simulator.prediction import Prediction
from atoll.simulator.prediction_input import Setup
from atoll.simulator.round_traffic import HOUR_S, MEGABIT_BYTES
from atoll.tensors.needs import DISK_SHARE


class Row(NamedTuple):
    """A row of the printed table."""

    label: str
    value: str
    note: str


def show_prediction(predicted: Prediction) -> None:
    """Print the prediction as a table, after any warnings."""
    if predicted.trouble:
        print(f"This run won't work: {predicted.trouble}.\n")
    if predicted.interval.too_slow:
        sites = ", ".join(shown_links(predicted.interval.too_slow).values())
        print(f"Too slow to wait for, so left out below: {sites}.\n")
    rows = [
        _params_row(predicted.setup),
        _batch_row(predicted),
        Row("a round", f"{predicted.H:,} steps", _explain_round_length(predicted)),
        *_quality_rows(predicted),
        *_time_and_cost_rows(predicted),
        *_traffic_rows(predicted),
        *_syncer_rows(predicted),
        *_site_rows(predicted),
        *_start_rows(predicted),
        _data_parallel_row(predicted),
    ]
    table = Table(title="What to expect", title_justify="left", show_header=False, box=None)
    for row in rows:
        table.add_row(*map(escape, row))
    table_console().print(table)


def _params_row(setup: Setup) -> Row:
    """How many parameters are trained, and so are sent in each round."""
    count = f"{setup.params / 1e9:.3g}B" if setup.params >= 1e9 else f"{setup.params / 1e6:.3g}M"
    note = f"all of {setup.model or 'the model'}. For LoRA, add --lora-rank"
    if setup.lora_rank:
        of = f"of {setup.model}" if setup.model else "of a typical model of that size"
        note = f"LoRA of rank {setup.lora_rank} on all linear layers {of}"
    return Row("trained parameters", count, note)


def _batch_row(predicted: Prediction) -> Row:
    """How the batch is divided among the sites, and what the run would cost undivided."""
    label = "a site's batch"
    undivided = predicted.undivided  # the same run, if each site took the config's whole batch
    if undivided is None:  # the batch isn't divided
        note = "if it has an accumulation, pass that: the sites divide it"
        return Row(label, "the config's", note)

    def traffic_bytes(run: Prediction) -> float:
        return sum(run.syncer_bytes_s) * HOUR_S * run.hours

    note = (
        f"{_format_bytes(traffic_bytes(predicted))} of traffic in all. With divide_batch = false: "
    )
    note += f"{_format_bytes(traffic_bytes(undivided))}, {short_duration(HOUR_S * undivided.hours)}"
    if cost := sum(undivided.cost.values()):
        note += f", cost {cost:,.0f}"
    return Row(label, f"1/{predicted.division} of the config's", note)


def _explain_round_length(predicted: Prediction) -> str:
    """How long a round takes and, if that is longer than usual, which bottleneck is the cause."""
    interval = predicted.interval
    duration = short_duration(predicted.round_s)
    # If links are slow, the run lengthens its rounds, or sends fewer bits per value, or both.
    needed_steps = interval.steps
    uses_fewer_bits = interval.coding != USUAL
    if needed_steps < predicted.H and not uses_fewer_bits:
        first = f"; {predicted.first_H} steps at first" if predicted.first_H < predicted.H else ""
        return f"{duration}, which is the usual{first}"
    return f"{duration}{WITH_BITS[interval.coding]}, because {_explain_bottleneck(predicted)}"


def _explain_bottleneck(predicted: Prediction) -> str:
    """What keeps the rounds from being shorter, worded to follow "because"."""
    interval = predicted.interval
    is_limited_by_link = interval.link is not None
    if is_limited_by_link and predicted.is_syncer_link_bottleneck:
        return "of the syncer's link"
    # If all sites are equally slow, a real run can't tell whether their links or the syncer's link
    # are the cause. Here we know all speeds, so we leave out that guess (`alike_mbit_s`).
    why = bottleneck(replace(interval, alike_mbit_s=()))
    if is_limited_by_link or interval.is_awaiting:  # the latter: a site's link isn't measured yet
        return why
    # The syncer merges too slowly. Rounds that are half as long would need twice the cores.
    cores = predicted.setup.syncer.cores
    usual_steps = usual_H(len(predicted.setup.sites))
    needed_cores = cores * predicted.H // usual_steps
    return f"{why}: it has {cores} cores, and {usual_steps} steps need {needed_cores}"


def _quality_rows(predicted: Prediction) -> list[Row]:
    """What to expect of the model's quality. Empty for one site, which trains like one machine."""
    extent = predicted.extent  # the run's numbers of sites, steps and rounds
    if extent.num_sites == 1:
        return []
    enough = f"with {extent.steps:,} steps at each site, which was enough for our small models"
    note = short_run_warning(extent) or enough
    rows = [Row("the model", f"{extent.rounds:,} merges", note)]
    if extent.is_new_model:
        rows.append(_other_rounds_row(predicted))
    return rows


def _other_rounds_row(predicted: Prediction) -> Row:
    """The trade-off for other round lengths: the bandwidth they need, and the loss we measured."""
    # ROUND_TRIALS maps the round lengths of our experiments to the extra loss, in percent.
    speeds_mbit_s = [replace(predicted, H=H).up_bytes_s / MEGABIT_BYTES for H in ROUND_TRIALS]
    steps = " / ".join(map(str, ROUND_TRIALS))
    losses = " / ".join(map(str, ROUND_TRIALS.values()))
    needs = ", ".join(map(shown_speed, speeds_mbit_s))
    result = f"left our small model {losses}% above one machine's loss at eight sites"
    return Row(
        "other rounds", f"{steps} steps", f"need {needs}, and {result} (docs/concepts/results.md)"
    )


def _time_and_cost_rows(predicted: Prediction) -> list[Row]:
    """The run's duration, its cost by category, and its goodput."""
    setup = predicted.setup
    length = _describe_length(predicted)
    if not any(site.load_s or site.pauses for site in setup.sites):
        length += "; without loading, evaluating and saving"
    costs = ", ".join(f"{name} {price:,.0f}" for name, price in predicted.cost.items() if price)
    worst = min(setup.sites, key=predicted.goodput_of)
    lowest = f"lowest at {worst.name}: {predicted.goodput_of(worst):.1%}"
    return [
        Row("time", short_duration(HOUR_S * predicted.hours), length),
        Row("cost", f"{sum(predicted.cost.values()):,.0f}", costs),
        Row("goodput", f"{predicted.goodput:.1%}", f"of the sites' time; {lowest}"),
    ]


def _describe_length(predicted: Prediction) -> str:
    """The run's length: in steps if the user gave steps, otherwise in tokens."""
    setup = predicted.setup
    if setup.steps:
        return f"{setup.steps // predicted.division:,} steps in all"
    tokens = HOUR_S * predicted.hours * predicted.tokens_s
    assumed = "" if setup.tokens else " (assumed: set `tokens`)"
    step_tokens = fmean(site.step_tokens for site in setup.sites)
    speed = f"{predicted.tokens_s:,.0f} per second, if a site's step has {step_tokens:,.0f}"
    return f"{tokens:.3g} tokens{assumed} at {speed}"


def _traffic_rows(predicted: Prediction) -> list[Row]:
    """The bandwidth that the run uses, and what share that is of the busiest site's link."""
    busiest = max(predicted.setup.sites, key=predicted.link_utilization)
    share = predicted.link_utilization(busiest)
    first_share = predicted.at_first.link_utilization(busiest)
    usage = f"uses {share:.0%} of {busiest.name}'s link, and {first_share:.0%} at first"
    return [
        Row(
            "traffic per site",
            _format_speeds(predicted.up_bytes_s, predicted.down_bytes_s),
            f"up / down; {usage}",
        ),
        Row(
            "syncer traffic", _format_speeds(*predicted.syncer_bytes_s), "up / down, for all sites"
        ),
    ]


def _syncer_rows(predicted: Prediction) -> list[Row]:
    """How the syncer merges, and the memory, cores and storage that it needs."""
    setup = predicted.setup
    model = "a pretrained model"
    if not setup.pretrained:
        model = "a new model; for fine-tuning, add --pretrained"
    uploads = f"{_format_bytes(predicted.upload_memory_bytes)} of it for uploads"
    if predicted.state_on_disk_bytes:
        uploads += f"; {_format_bytes(predicted.state_on_disk_bytes)} of state go to its disk"
    merging = f"a merge takes {predicted.fragment_merge_s:.2g} s on its {setup.syncer.cores} cores"
    if predicted.num_mergers > 1:
        merging += f", in {predicted.num_mergers} processes"
    rollbacks = f"and {_format_bytes(predicted.rollback_bytes)} for rollbacks"
    if setup.bucket is None:
        rollbacks += f" if there is room; {predicted.disk_bytes_s / 1e6:,.1f} MB/s"
    return [
        Row("merge rule", predicted.rule, f"for {model}"),
        Row("syncer's memory", _format_bytes(predicted.memory_bytes), uploads),
        Row("syncer's cores", str(predicted.cores), merging),
        Row(
            "bucket" if setup.bucket else "syncer's disk",
            _format_bytes(predicted.disk_bytes),
            rollbacks,
        ),
    ]


def _site_rows(predicted: Prediction) -> list[Row]:
    """The memory, disk and cores that Atoll needs at a site, on top of the training."""
    needs = predicted.learner_bytes  # at the site with the fewest GPUs, by kind of memory
    num_gpus = predicted.smallest_site.num_processes
    processes = f"over its {num_gpus} processes, " if num_gpus > 1 else ""
    host = f"{processes}on top of training; {_format_bytes(needs['pinned'])} pinned"
    # A site only keeps that copy if it takes at most DISK_SHARE of the free space.
    disk = f"for a copy of the model, if {_format_bytes(needs['disk'] / DISK_SHARE)} are free"
    cores = f"at first; each process encodes and decodes for {predicted.learner_s:.1f} s per round"
    return [
        Row("site's host memory", _format_bytes(needs["host"]), host),
        Row("site's disk", _format_bytes(needs["disk"]), disk),
        Row(
            "site's GPU memory",
            _format_bytes(needs["device"]),
            "on each GPU, for sharded fp32 weights",
        ),
        Row("site's cores", f"{predicted.learner_cores:.1f}", cores),
    ]


def _start_rows(predicted: Prediction) -> list[Row]:
    """How long the run takes to start, and how long a site takes to join it later."""
    if predicted.setup.pretrained:
        until = "until merging begins; the sites train meanwhile"
    else:
        until = "until every site has the initial weights"
    slowest = max(predicted.setup.sites, key=predicted.join_s)
    joining = f"at {slowest.name}, for the whole model in fp32; less after a quick restart"
    return [
        Row("start", short_duration(predicted.start_s), until),
        Row("joining later", short_duration(predicted.join_s(slowest)), joining),
    ]


def _data_parallel_row(predicted: Prediction) -> Row:
    """The comparison with ordinary data-parallel training over the same links."""
    ratio = predicted.times_data_parallel
    return Row(
        "data-parallel",
        f"{ratio:.1f} times slower" if ratio >= 1 else f"{1 / ratio:.1f} times faster",
        f"with these links a step would take {short_duration(predicted.data_parallel_step_s)}",
    )


def _format_speeds(up_bytes_s: float, down_bytes_s: float) -> str:
    up, down = up_bytes_s / MEGABIT_BYTES, down_bytes_s / MEGABIT_BYTES
    return f"{up:,.3g} / {down:,.3g} Mbit/s" if up < 1000 else f"{up:,.0f} / {down:,.0f} Mbit/s"


def _format_bytes(num_bytes: float) -> str:
    return f"{num_bytes / 1e9:,.1f} GB" if num_bytes >= 1e8 else f"{num_bytes / 1e6:,.1f} MB"
