"""What the sites' commands have written: brings it home, or keeps it where it is.

    reef-output/
        page.html        the run's page
        syncer.log       what each part has printed
        box-a.log
        box-a/out/...    what the command has written in its copy of the working folder

Such a file is only deleted once its copy on this machine is verified. Otherwise it stays on its
machine, and the user is told where. These aren't fetched:

* Optimizer states.
* Large files of all sites but one, because all have the same model.
* Large files in checkpoints, except in the best one, or else the newest.
* What doesn't fit on this machine's disk, or would replace a different file here.

A checkpoint is only of use as a whole. So if one of its files stays, all of them do.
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
from atoll.launcher.engines.calls import printable
from atoll.launcher.engines.part_files import PartFiles, spare_bytes
from atoll.launcher.parts import about
from atoll.launcher.working_folder import ORIGIN

LARGE_BYTES = 20 * 10**6
BLOCK_BYTES = 4096
"""What a file takes on a disk beyond its size, at most."""
LOG_LINES = 10**6
"""How much of a log is saved if the engine has no file for it."""
LOG, WORKING_FOLDER = PurePosixPath("log"), PurePosixPath("work")
OPTIMIZER_STATE = re.compile(
    r"(.*/)?(optimizer[^/]*\.(pt|bin)|optimizer_\d+/.*|.*optim_states\.pt)"
)
"""As transformers, accelerate, FSDP and DeepSpeed name it."""
CHECKPOINT = re.compile(r"(checkpoint|step|epoch)[-_]\d+")
TRAINER_STATE = "trainer_state.json"


@dataclass
class Node:
    """One machine's folder of a part. `label` is the part's name, and for later nodes `NAME.2`."""

    label: str
    on: str
    files: PartFiles
    written: dict[PartFile, PurePosixPath]
    """The log and the command's files, each with its path in the output folder."""
    fetched: set[PartFile] = field(default_factory=set)


def nodes_of(engine: Engine, name: str) -> list[Node]:
    """A stopped part's folders, if the engine can read them. Raises EngineError."""
    nodes: list[Node] = []
    for files in engine.files(name):
        label, own = f"{name}.{len(nodes) + 1}" if nodes else name, files.non_results()
        results = [file for file in files.new_files() if file.path not in own]
        if all(results != list(node.written) for node in nodes):  # nodes may share their disk
            written = {file: _path_at_home(label, file.path) for file in results}
            nodes.append(Node(label, engine.on, files, written))
    return nodes


def _path_at_home(label: str, path: PurePosixPath) -> PurePosixPath:
    if path == LOG:
        return PurePosixPath(f"{label}.log")
    if WORKING_FOLDER in path.parents:
        return label / path.relative_to(WORKING_FOLDER)
    return PurePosixPath(label, "outside", path)  # as with --output_dir ../out


def remove_part(engine: Engine, name: str, nodes: Sequence[Node] | None = None) -> list[str]:
    """Remove a stopped part, except for the command's files that weren't fetched. Returns a
    sentence for each folder that has such files. Raises EngineError.
    """
    if nodes is None:  # nothing was to be fetched
        for files in engine.files(name):
            files.delete_fetched([LOG])
    for node in nodes or ():
        staying = {
            _whole_of(path) for file, path in node.written.items() if file not in node.fetched
        }
        node.files.delete_fetched(
            file.path for file in node.fetched if _whole_of(node.written[file]) not in staying
        )
    sentences = []
    for folder, left in engine.remove(name):
        largest = printable(str(max(left, key=lambda file: file.num_bytes).path))
        what = f"{len(left)} files, such as {largest}" if len(left) > 1 else largest
        sentence = f"left {what} ({_size(left)}) in {folder} on {engine.on}"
        if any(CHECKPOINT.search(str(file.path)) for file in left):
            sentence += ". To resume from one of its checkpoints, you need these too"
        if command := engine.copy_command(folder):
            sentence += f". To get them: {command}"
        sentences.append(sentence)
    return sentences


def _whole_of(path: PurePosixPath) -> PurePosixPath:
    """The folder whose files belong together with this one."""
    return _checkpoint_of(path) or path.parent


def path_at_home(label: str, path: str) -> PurePosixPath:
    """Where the output folder gets a path that a site's command has named."""
    return _path_at_home(label, PurePosixPath(os.path.normpath(WORKING_FOLDER / path)))


class OutputFolder:
    """`NAME-output`. A repeated `atoll down` continues it, until the run is down."""

    def __init__(self, run: str, run_id: str, say: Callable[[str], None]) -> None:
        self._run, self._say = run, say
        self._origin = json.dumps({"run": run, "run_id": run_id})
        self.root = next(path for path in numbered_paths(f"{run}-output") if self._may_use(path))

    def _may_use(self, path: Path) -> bool:
        with suppress(OSError):
            return (path / ORIGIN).read_text(encoding="utf-8") == self._origin
        return not path.exists()

    def _create(self) -> None:
        self.root.mkdir(exist_ok=True)
        (self.root / ORIGIN).write_text(self._origin, encoding="utf-8")

    def close(self) -> None:
        """The run is down. What a machine brings back later mustn't replace its page and logs."""
        if self.root.exists():
            write_whole(self.root / ORIGIN, json.dumps({"run": self._run}))

    def save(self, name: str, text: str) -> None:
        """Save a file of ours, such as a log, unless it is empty."""
        if text:
            self._create()
            write_whole(self.root / name, text)

    def fetch(self, parts: Sequence[Sequence[Node]], best: PurePosixPath | None = None) -> None:
        """Download the parts' logs and files. `best` is the run's best checkpoint in this folder.
        Raises EngineError and OSError.
        """
        nodes = [node for of_part in parts for node in of_part]
        for node in nodes:
            logs = [file for file in node.written if file.path == LOG]
            for file in logs:  # an earlier `down` may have fetched its beginning
                delete_file(self.root / node.written[file])
            self._download(node, logs)
        for node in nodes:
            self._download(node, [file for file in _results(node) if file.num_bytes < LARGE_BYTES])
        # The site that wrote a large file last has come the furthest.
        main_site = max(parts, key=_last_large_write_s, default=())
        wanted = {None, *self._wanted_checkpoints(main_site)}
        for node in main_site:
            large = _large_files(node)
            self._download(
                node, [file for file in large if _checkpoint_of(node.written[file]) in wanted]
            )
        for node in nodes:
            due = (file for file in _large_files(node) if file not in node.fetched)
            self._download(
                node, [file for file in due if best and node.written[file].is_relative_to(best)]
            )

    def _wanted_checkpoints(self, nodes: Sequence[Node]) -> set[PurePosixPath]:
        """In each folder with checkpoints, the one that the trainer calls best, or the newest."""
        newest: dict[PurePosixPath, PurePosixPath] = {}
        best: dict[PurePosixPath, PurePosixPath] = {}
        files = [(file, node, path) for node in nodes for file, path in node.written.items()]
        files.sort(key=lambda entry: entry[0].modified_s)
        for file, node, path in files:
            checkpoint = _checkpoint_of(path)
            if checkpoint is None:
                continue
            newest[checkpoint.parent] = checkpoint
            if path.name == TRAINER_STATE and file in node.fetched:
                with suppress(ValueError, TypeError, KeyError, RecursionError):  # it may name none
                    state = json.loads((self.root / path).read_bytes())
                    name = PurePosixPath(state["best_model_checkpoint"]).name
                    best[checkpoint.parent] = checkpoint.with_name(name)
        return set((newest | best).values())

    def _download(self, node: Node, files: Sequence[PartFile]) -> None:
        """Download as many of these files as fit, the smallest first."""
        if not files:
            return
        self._create()
        targets = {file: self.root / node.written[file] for file in files}
        new = [file for file in files if not os.path.lexists(targets[file])]
        room_bytes, left = spare_bytes(self.root), set()
        for file in sorted(new, key=lambda file: file.num_bytes):
            room_bytes -= file.num_bytes + BLOCK_BYTES
            if room_bytes < 0:
                left.add(file)
                del targets[file]
        if left:
            self._say(
                f"{self.root} has no room for {_size(left)} from {node.label}, which stay there"
            )
        coming = set(new) - left
        if sum(file.num_bytes for file in coming) >= LARGE_BYTES:
            self._say(f"fetching {_size(coming)} from {node.label}")
        with about(node.label, node.on):
            node.fetched |= node.files.download(targets)


def numbered_paths(stem: str) -> Iterable[Path]:
    """STEM, STEM-2, STEM-3, and so on."""
    return (Path(stem if number == 1 else f"{stem}-{number}") for number in count(1))


def _results(node: Node) -> list[PartFile]:
    """The command's files, without optimizer states."""
    files = (file for file in node.written if file.path != LOG)
    return [file for file in files if not OPTIMIZER_STATE.fullmatch(str(file.path))]


def _large_files(node: Node) -> list[PartFile]:
    return [file for file in _results(node) if file.num_bytes >= LARGE_BYTES]


def _last_large_write_s(nodes: Sequence[Node]) -> float:
    return max((file.modified_s for node in nodes for file in _large_files(node)), default=0.0)


def _checkpoint_of(path: PurePosixPath) -> PurePosixPath | None:
    folders = path.parents[:-2]  # without the site's own, which may be called step-1
    return next((folder for folder in folders if CHECKPOINT.fullmatch(folder.name)), None)


def _size(files: Collection[PartFile]) -> str:
    return f"{sum(file.num_bytes for file in files) / 1e6:,.1f} MB"
