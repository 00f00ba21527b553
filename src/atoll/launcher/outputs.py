"""Downloads the logs and files that the sites have written, and then cleans up their machines.

`atoll down` uses this for all parts (the syncer and the sites), and `atoll up` for sites that were
removed from the run. The output folder of the run "reef" looks like this:

    reef-output/
        page.html        the run's dashboard
        syncer.log       what each part has printed
        box-a.log
        box-a/out/...    what the command has written in its copy of the working folder

A file that the user's command has written is only deleted once its downloaded copy is verified.
Otherwise it stays on its machine, and the user is told where. These files aren't downloaded:

* Optimizer states, and folders called `.git` or `.atoll`.
* Large files of all sites but one, because all sites have the same model.
* Large files in checkpoints, except in the best checkpoint, or else the newest.
* Files that don't fit on this machine's disk, or would replace a different file here.

A partial checkpoint is useless. So if one of a checkpoint's files stays, all of them stay.

For each stopped part, call `nodes_of` to list its files, then `OutputFolder.fetch` to download
them, and then `remove_part`. An *engine* is the object that accesses a part's machines.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path, PurePosixPath

from atoll.common.store.disk import write_whole
from atoll.deleting import delete_file
from atoll.launcher.engines import Engine
from atoll.launcher.engines.answers import PartFile
from atoll.launcher.engines.part_files import PartFiles, spare_bytes
from atoll.launcher.node.part import LOG_FILES
from atoll.launcher.places import naming_errors
from atoll.launcher.working_folder import ORIGIN

LARGE_BYTES = 20 * 10**6
"""Files of at least this size count as large."""
BLOCK_BYTES = 4096
"""The most disk space that a file takes beyond its size."""
LOG_LINES = 10**6
"""How many lines of a log are saved if the engine can't download the log as a file."""
LOG, WORKING_FOLDER = PurePosixPath("log"), PurePosixPath("work")
"""The paths of the log and of the working folder, within a part's folder on its machine."""
OPTIMIZER_STATE = re.compile(
    r"(.*/)?(optimizer[^/]*\.(pt|bin)|optimizer_\d+/.*|.*optim_states\.pt)"
)
"""Matches the optimizer states of transformers, accelerate, FSDP and DeepSpeed."""
CHECKPOINT = re.compile(r"(checkpoint|step|epoch)[-_]\d+")
"""Matches the name of a checkpoint's folder."""
PLAIN_PATH = re.compile(r"(?!.*\.\.)[\w@+.:/-]*\w", re.ASCII)
"""Matches a path that means nothing special to a shell or to `scp`."""
TRAINER_STATE = "trainer_state.json"
"""The file in which Hugging Face's Trainer names its best checkpoint."""


@dataclass
class Node:
    """A part's folder on one machine. A site with several machines has one `Node` for each."""

    label: str
    """Its name in the output folder: the part's name, or `NAME.2` and so on for further machines.
    """
    place: str
    """The part's place, such as "ssh://me@box"."""
    files: PartFiles
    """Lists, downloads and deletes the files in the folder."""
    written: dict[PartFile, PurePosixPath]
    """The log and the command's files, each with its path in the output folder."""
    fetched: set[PartFile] = field(default_factory=set)
    """The files whose downloaded copies are verified."""


def nodes_of(engine: Engine, name: str) -> list[Node]:
    """List a stopped part's files on each of its machines. Raises EngineError.

    The result is empty if the engine can't download files, or doesn't have to.
    """
    nodes: list[Node] = []
    for files in engine.files(name):
        label = f"{name}.{len(nodes) + 1}" if nodes else name
        non_results = files.non_results()  # Atoll's own files, the upload, and the setup's files
        results = [file for file in files.new_files() if file.path not in non_results]
        shares_disk = any(results == list(node.written) for node in nodes)
        if not shares_disk:  # otherwise an earlier node already stands for these files
            written = {file: _output_path(label, file.path) for file in results}
            nodes.append(Node(label, engine.on, files, written))
    return nodes


def _output_path(label: str, path: PurePosixPath) -> PurePosixPath:
    """Map a path in a part's folder to its path in the output folder."""
    if path == LOG:
        return PurePosixPath(f"{label}.log")
    if path in LOG_FILES:
        return PurePosixPath(f"{label}.{path}")
    if WORKING_FOLDER in path.parents:
        return label / path.relative_to(WORKING_FOLDER)
    return PurePosixPath(label, "outside", path)  # as with --output_dir ../out


def remove_part(engine: Engine, name: str, nodes: Sequence[Node] | None = None) -> list[str]:
    """Remove a stopped part from its place, except for the command's files that weren't fetched.

    `nodes` says what was fetched. Pass None if no download was wanted: then the log is deleted
    without a copy, and the command's files stay. Returns a sentence for each folder in which files
    remain. Raises EngineError.
    """
    if nodes is None:
        for files in engine.files(name):
            files.delete_fetched(LOG_FILES)  # this deletes whatever it is given
    for node in nodes or ():
        # A file that wasn't fetched keeps its whole checkpoint or folder on the machine.
        staying = {
            _group_of(path) for file, path in node.written.items() if file not in node.fetched
        }
        node.files.delete_fetched(
            file.path for file in node.fetched if _group_of(node.written[file]) not in staying
        )
    return [_describe_leftovers(engine, folder, files) for folder, files in engine.remove(name)]


def _describe_leftovers(engine: Engine, folder: str, files: Collection[PartFile]) -> str:
    """A sentence that tells the user which files remain in a folder, and how to get them."""
    largest = _shown(str(max(files, key=lambda file: file.num_bytes).path))
    what = f"{largest} and {len(files) - 1} more" if len(files) > 1 else largest
    sentence = f"left {what} ({_format_size(files)} in all) in {_shown(folder)} on {engine.on}"
    if any(CHECKPOINT.search(str(file.path)) for file in files):
        sentence += ". You only need these to resume from one of the trainer's own checkpoints"
    if PLAIN_PATH.fullmatch(folder) and (command := engine.copy_command(folder)):
        sentence += f". To get them: {command}"
    return sentence


def _shown(path: str) -> str:
    """A path from a machine, in a form that can't pass for another line of the output."""
    return path if PLAIN_PATH.fullmatch(path) else ascii(path)


def _group_of(path: PurePosixPath) -> PurePosixPath:
    """The folder whose files are only deleted together with this file: its checkpoint or parent."""
    return _checkpoint_of(path) or path.parent


def output_path_of(label: str, path: str) -> PurePosixPath:
    """Map a path as a site's command names it, such as "out/best", to the output folder."""
    return _output_path(label, PurePosixPath(os.path.normpath(WORKING_FOLDER / path)))


class OutputFolder:
    """The folder `NAME-output` on this machine, which is created when the first file is saved.

    A repeated `atoll down` adds to the same folder until `close` is called. If the name is taken,
    `NAME-output-2` is used, and so on.
    """

    def __init__(self, run: str, run_id: str, say: Callable[[str], None]) -> None:
        self._run = run
        self._say = say
        self._origin_text = json.dumps({"run": run, "run_id": run_id})
        """The text of the marker file `ORIGIN` (`atoll.json`), by which a repeated `atoll down`
        recognizes the folder. `close` removes the run's ID from it, so that it no longer matches.
        """
        self.root = next(path for path in numbered_paths(f"{run}-output") if self._may_use(path))

    def _may_use(self, path: Path) -> bool:
        """Whether `path` is this run's unclosed output folder, or doesn't exist yet."""
        with suppress(OSError):
            return (path / ORIGIN).read_text(encoding="utf-8") == self._origin_text
        return not path.exists()

    def _create(self) -> None:
        self.root.mkdir(exist_ok=True)
        (self.root / ORIGIN).write_text(self._origin_text, encoding="utf-8")

    def close(self) -> None:
        """Finish the folder, so that a machine that comes back later can't overwrite its files."""
        if self.root.exists():
            write_whole(self.root / ORIGIN, json.dumps({"run": self._run}))

    def save(self, name: str, text: str) -> None:
        """Save a text file, such as a log, unless the text is empty."""
        if text:
            self._create()
            write_whole(self.root / name, text)

    def fetch(self, parts: Sequence[Sequence[Node]], best: PurePosixPath | None = None) -> None:
        """Download logs and files by the rules at the top of this module.

        `parts` has the nodes of each part. `best` is the path that the run's best checkpoint has
        within this folder. Raises EngineError or OSError.
        """
        nodes = [node for of_part in parts for node in of_part]
        # The most important files come first, in case the disk fills up: logs, then small files.
        for node in nodes:
            logs = [file for file in node.written if file.path in LOG_FILES]
            for file in logs:  # an earlier `down` may have fetched a shorter version
                delete_file(self.root / node.written[file])
            self._download(node, logs)
        for node in nodes:
            self._download(
                node, [file for file in _wanted_files(node) if file.num_bytes < LARGE_BYTES]
            )
        # Take large files from the site that wrote one last, because it has trained the longest.
        main_site = max(parts, key=_last_large_write_s, default=())
        self._download_large_files(main_site)
        if best is not None:  # the run's best checkpoint may be at another site
            for node in nodes:
                remaining = [file for file in _large_files(node) if file not in node.fetched]
                in_best = [file for file in remaining if node.written[file].is_relative_to(best)]
                self._download(node, in_best)

    def _download_large_files(self, site: Sequence[Node]) -> None:
        """Download a site's large files that are in a wanted checkpoint, or in no checkpoint."""
        wanted_checkpoints = self._wanted_checkpoints(site)
        for node in site:
            files = []
            for file in _large_files(node):
                checkpoint = _checkpoint_of(node.written[file])
                if checkpoint is None or checkpoint in wanted_checkpoints:
                    files.append(file)
            self._download(node, files)

    def _wanted_checkpoints(self, nodes: Sequence[Node]) -> set[PurePosixPath]:
        """Choose one checkpoint per folder: the trainer's best, or else the newest."""
        # Both map a folder to one of its checkpoints, such as box/out to box/out/checkpoint-500.
        newest: dict[PurePosixPath, PurePosixPath] = {}
        best: dict[PurePosixPath, PurePosixPath] = {}
        files = [(file, node, path) for node in nodes for file, path in node.written.items()]
        files.sort(key=lambda entry: entry[0].modified_s)  # oldest first, so later files win
        for file, node, path in files:
            checkpoint = _checkpoint_of(path)
            if checkpoint is None:
                continue
            newest[checkpoint.parent] = checkpoint
            if path.name == TRAINER_STATE and file in node.fetched:
                # The trainer may name no best checkpoint, and a site may have written anything.
                with suppress(ValueError, TypeError, KeyError, RecursionError):
                    state = json.loads((self.root / path).read_bytes())
                    name = PurePosixPath(state["best_model_checkpoint"]).name
                    best[checkpoint.parent] = checkpoint.with_name(name)
        return set((newest | best).values())

    def _download(self, node: Node, files: Sequence[PartFile]) -> None:
        """Download as many of these files as fit on the disk, preferring the smallest."""
        if not files:
            return
        self._create()
        targets = {file: self.root / node.written[file] for file in files}
        # An existing file takes no room: it isn't replaced, but only compared with the site's.
        new = [file for file in files if not os.path.lexists(targets[file])]
        room_bytes = spare_bytes(self.root)
        too_large = set()
        for file in sorted(new, key=lambda file: file.num_bytes):
            room_bytes -= file.num_bytes + BLOCK_BYTES
            if room_bytes < 0:
                too_large.add(file)
                del targets[file]
        if too_large:
            self._say(
                f"{self.root} has no room for {_format_size(too_large)} from {node.label}, "
                "which stay there"
            )
        downloads = set(new) - too_large
        if sum(file.num_bytes for file in downloads) >= LARGE_BYTES:
            self._say(f"downloading {_format_size(downloads)} from {node.label}")
        with naming_errors(node.label, node.place):
            node.fetched |= node.files.download(targets)


def numbered_paths(stem: str) -> Iterable[Path]:
    """Yield the paths STEM, STEM-2, STEM-3, and so on without end."""
    return (Path(stem if number == 1 else f"{stem}-{number}") for number in count(1))


def _wanted_files(node: Node) -> list[PartFile]:
    """The files that may be worth downloading: not the log, and no optimizer states."""
    files = (file for file in node.written if file.path not in LOG_FILES)
    return [file for file in files if not OPTIMIZER_STATE.fullmatch(str(file.path))]


def _large_files(node: Node) -> list[PartFile]:
    return [file for file in _wanted_files(node) if file.num_bytes >= LARGE_BYTES]


def _last_large_write_s(nodes: Sequence[Node]) -> float:
    """When a large file was last written on these nodes; 0 if there is none."""
    return max((file.modified_s for node in nodes for file in _large_files(node)), default=0.0)


def _checkpoint_of(path: PurePosixPath) -> PurePosixPath | None:
    """The checkpoint folder that contains a path in the output folder, if any."""
    # The last two parents are the site's folder and ".". Skip them: a site may be called step-1.
    folders = path.parents[:-2]
    return next((folder for folder in folders if CHECKPOINT.fullmatch(folder.name)), None)


def _format_size(files: Collection[PartFile]) -> str:
    return f"{sum(file.num_bytes for file in files) / 1e6:,.1f} MB"
