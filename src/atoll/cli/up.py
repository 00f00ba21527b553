"""`atoll up`: start a whole run, and show it until it ends.

A run has one *syncer* (its coordinator) and several *sites* (machines or clusters that train). A
*place* says where one of them runs, such as `here` or `ssh://me@box`. The launcher
(`launcher/up.py`) does the work. This module defines the command's options, and takes three steps:

1. Get the *run file*, the TOML file that describes the run (`up_run_file.py`). Options and a
   training command are first turned into a run file, so both ways of calling take the same path.
2. If the run already exists, decide whether to continue it or to start over (`up_earlier_run.py`).
3. Launch the run, show its progress, and print the result (`up_launch.py`).
"""

from __future__ import annotations

import shlex
import tomllib
from dataclasses import replace
from typing import Annotated, Any

import typer

from atoll.cli.host_keys import confirm_host_keys
from atoll.cli.launched_run import update_run_folder
from atoll.cli.output import AcceptsHostKeys, JsonLines, OpensDashboard, RunDir, WaitsForOptimizer
from atoll.cli.up_earlier_run import choice_in_options, continue_or_start
from atoll.cli.up_launch import launch_and_show
from atoll.cli.up_run_file import (
    RunSource,
    default_name,
    job_table,
    read_run_file,
    run_file_text,
    without_unset,
)
from atoll.core.settings import SettingsError
from atoll.launcher.config.allowlist import Allowlist
from atoll.launcher.config.lookup import folder_named
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import sites_in, store_of
from atoll.launcher.config.ssh_command import read_place
from atoll.launcher.request import LaunchRequest


def up(
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="FILE | -- COMMAND", help="A run file, or the command that trains."),
    ] = None,
    sites: Annotated[
        list[str] | None,
        typer.Option(
            "--site",
            metavar="PLACE",
            help=(
                "here, ssh://me@box, slurm://me@login/PARTITION, k8s://CONTEXT/NAMESPACE, "
                "ray://HEAD or sky://CLOUD, or a command such as 'ssh -p 2222 me@box -i key'. "
                "Repeat it for each site. Arguments after the location are added to that site's "
                "command, such as a smaller batch size: --site 'PLACE ARGS'."
            ),
        ),
    ] = None,
    name: Annotated[str, typer.Option(help="The run's name. Default: this folder's name.")] = "",
    steps: Annotated[
        int,
        typer.Option(
            min=0,
            show_default=False,
            help="Optimizer steps of all sites together. Default: as in the trainer's config.",
        ),
    ] = 0,
    data: Annotated[
        str,
        typer.Option(
            metavar="KIND",
            help="`own` if each site has its own data, so that their epochs add up. `iid` and "
            "`non-iid` also say whether that data has one distribution or several. `same` if all "
            "sites have the same dataset.",
        ),
    ] = "",
    start: Annotated[
        str,
        typer.Option(
            metavar="KIND",
            help="Whether the model is `new` or `pretrained`, if Atoll guesses wrong.",
        ),
    ] = "",
    allow_duplicate_work: Annotated[
        bool,
        typer.Option(
            "--allow-duplicate-work",
            help="Continue even if no time is saved, or if two sites train on the same batches.",
        ),
    ] = False,
    skip_resource_check: Annotated[
        bool,
        typer.Option(
            "--skip-resource-check",
            help="Train even if the run seems not to fit into memory or onto the disk.",
        ),
    ] = False,
    corrections: Annotated[
        list[str] | None,
        typer.Option(
            "--job",
            metavar="KEY=VALUE",
            help="Override what Atoll detects, as in training=supervised.",
        ),
    ] = None,
    setup: Annotated[
        str, typer.Option(metavar="CODE", help="Bash code that prepares each site's environment.")
    ] = "",
    secrets: Annotated[
        list[str] | None,
        typer.Option("--secret", metavar="NAME", help="Forward this environment variable."),
    ] = None,
    gpus: Annotated[str, typer.Option(help="GPUs for each site, such as 8 or A100:8.")] = "",
    image: Annotated[str, typer.Option(help="Container image, for Kubernetes and clouds.")] = "",
    at: Annotated[
        str, typer.Option(metavar="STORE", help="Keep the run in a bucket or a shared folder.")
    ] = "",
    no_standbys: Annotated[
        bool,
        typer.Option(
            "--no-standbys",
            help="With --at: don't let the other SSH machines take over if the syncer is lost.",
        ),
    ] = False,
    notify: Annotated[
        str,
        typer.Option(
            metavar="CODE",
            help="Bash code that the run's machines run when a site or the syncer is lost, the run "
            "is suspended or ends, or a machine is idle. It gets the event as JSON on its input.",
        ),
    ] = "",
    wait_for_optimizer: WaitsForOptimizer = False,
    directory: RunDir = None,
    only_print: Annotated[
        bool, typer.Option("--print", help="Show the manifests and scripts, and start nothing.")
    ] = False,
    detach: Annotated[
        bool, typer.Option("--detach", help="Exit once the sites train or are queued.")
    ] = False,
    continues: Annotated[
        bool,
        typer.Option("--continue", help="Keep training the run's model after an edit or `down`."),
    ] = False,
    rescues: Annotated[
        bool,
        typer.Option(
            "--rescue",
            help="If the syncer's machine or disk is gone, give it up, and continue from a site's "
            "copy of the model.",
        ),
    ] = False,
    accepts_host_keys: AcceptsHostKeys = False,
    is_new: Annotated[
        bool, typer.Option("--new", help="Download and remove the current run, and start over.")
    ] = False,
    reinvited: Annotated[
        list[str] | None,
        typer.Option("--reinvite", metavar="SITE", help="Invite a revoked site again."),
    ] = None,
    as_json: JsonLines = False,
    opens: OpensDashboard = False,
) -> None:
    """Start training: locally, over SSH, or on Slurm, Kubernetes, Ray or a cloud.

    For example:
    `atoll up --site ssh://me@box --site slurm://me@login/gpu -- trl sft --config sft.yaml`

    This checks every site, copies the working folder, runs the setup, starts the syncer and the
    sites, and shows the run. Repeating the command only starts what is missing, and removes the
    sites that you have left out. If the syncer's machine is gone, leave it out too: the run
    continues at the other sites. If the command, the code or a config has changed, you choose
    between --continue and --new.

    Ctrl-C stops the sites on this machine. All others keep training, and recover from failures
    automatically. `atoll down` downloads the model, and the files that the sites have written.
    After that, --continue resumes from the downloaded model.

    Exit codes: 0 the run is complete, or --detach has started it; 3 it is suspended, and repeating
    the command continues it; 4 it has ended, but is incomplete; 1 and 2 errors.
    """
    stated_choice = choice_in_options(continues=continues, is_new=is_new)
    # These two become keys of the run file's [run] and [launch] tables.
    run_options = {
        "data": data,
        "start": start,
        "allow_duplicate_work": allow_duplicate_work,
        "skip_resource_check": skip_resource_check,
    }
    launch_options: dict[str, Any] = {
        "setup": setup,
        "secrets": secrets,
        "image": image,
        "at": at,
        "notify": notify,
        "wait_for_optimizer": wait_for_optimizer,
    }
    launch_table = without_unset(launch_options) | ({"standbys": False} if no_standbys else {})

    def meet_machines(run: str, folder: RunFolder, places: list[str]) -> None:
        confirm_host_keys(places, run, folder, accepts_host_keys)
        # With --new or an empty --dir, the user doesn't mean a run that somebody else has started.
        if folder.invite.exists() or not (is_new or directory):
            update_run_folder(run, folder, places)

    if sites and words:  # `words` is the training command
        name = name or default_name()
        tables = {
            "run": {"run": name, "budget_steps": steps} | without_unset(run_options),
            "job": job_table(corrections or []),
            "launch": launch_table | {"command": shlex.join(words)},
        }
        folder = RunFolder(directory) if directory else folder_named(name)
        written = [read_place(site) for site in sites]
        folder = folder.with_typed(Allowlist.of_options(written, store_of(name, at)))
        if not only_print:
            meet_machines(name, folder, [each.place for each in written])
        text = run_file_text(tables, written, gpus, name, folder)
        source = RunSource(file=sites_in(tomllib.loads(text)), text=text, path=None, folder=folder)
    elif sites or not words or len(words) > 1:
        raise SettingsError(
            "pass a run file, or sites and a command: atoll up --site here -- python train.py. "
            "To restart an existing run, pass its name: atoll up NAME"
        )
    elif any([name, steps, corrections, gpus, *run_options.values(), launch_table]):
        raise SettingsError("with a run file, the run's settings belong in it: remove the options")
    else:  # the only word names a run file, or an existing run
        source = read_run_file(words[0], directory, continues)
        if not only_print:
            file = source.file
            meet_machines(file.name, source.folder, file.places)

    if only_print:
        rendered = LaunchRequest(source.file, source.folder).render()
        if sites:
            print(f"# ======== the run file\n{source.text}")
        print(rendered)
        return
    request = continue_or_start(source, stated_choice, as_json)
    request = replace(request, detaches=detach, may_lose_log=rescues, reinvited=reinvited or ())
    launch_and_show(request, as_json, opens)
