"""Collects the records of a run for `atoll down`: logs, the run file, and the sites' last lines.

`outputs.py` downloads the files of the run's *parts* (the syncer and the sites) after they have
stopped. The functions here cover what that would miss. A *place* is a machine or cluster, and
`run.places[place]` is the *engine* that accesses it.
"""

from __future__ import annotations

from contextlib import suppress

from atoll.common.observe.dashboard import SiteOutput
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines.calls import EngineError
from atoll.launcher.found_run import FoundRun
from atoll.launcher.log_excerpts import NUM_SEARCHED_LINES, last_command_lines
from atoll.launcher.outputs import LOG_LINES, OutputFolder


def save_transient_logs(run: FoundRun, output: OutputFolder) -> None:
    """Save the logs that can't be downloaded as files. Some vanish when their part stops."""
    for name, (place, _) in run.parts().items():
        engine = run.places[place]
        if not engine.files(name):
            with run.recording_errors(place):
                output.save(f"{name}.log", engine.logs(name, LOG_LINES))


def save_run_file(run: FoundRun, output: OutputFolder) -> None:
    """Save the run file, which the user may have edited, before the run's folder is deleted."""
    folder = run.folder
    if folder.invite.exists() and folder.run_file.exists():
        output.save(folder.run_file.name, folder.run_file.read_text(encoding="utf-8"))


def site_outputs(run: FoundRun) -> dict[str, SiteOutput]:
    """Each site's command and last lines, for the saved dashboard. Skips unreachable sites."""
    experiment = run.folder.record.experiment
    commands = experiment.commands if experiment else {}
    outputs = {}
    for name, (place, _) in run.parts().items():
        if name != SYNCER:
            with suppress(EngineError):
                log = run.places[place].logs(name, NUM_SEARCHED_LINES)
                outputs[name] = SiteOutput(commands.get(name, ""), last_command_lines(log))
    return outputs
