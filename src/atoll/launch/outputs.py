"""What the sites' commands have written: brings it home, or keeps it where it is.

    reef-output/
        page.html        the run's page
        syncer.log       what each part has printed
        box-a.log
        box-a/out/...    what the command has written in its copy of the working folder

Such a file is never just deleted. Either it is verified on this machine, or it is moved to a folder
outside Atoll's, and the user is told where. These aren't fetched:

* Optimizer states.
* Large files of all sites but one, because all have the same model.
* Large files in checkpoints, except in the best one, or else the newest.
"""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from pathlib import Path, PurePosixPath

from atoll.core.settings import SettingsError
from atoll.launch.engines import Engine
from atoll.launch.engines.part_files import PartFile, PartFiles
from atoll.launch.engines.shell import COPIED, SET_UP
from atoll.launch.parts import about
from atoll.launch.work import ENVIRONMENTS, ORIGIN
from atoll.node.part import PART, SCRIPT, SECRETS, WORK
from atoll.node.state import STATE
from atoll.runs.sites import SYNCER

LARGE_BYTES = 20 * 10**6
LOG_LINES = 10**6
"""How much of a log is saved if the engine has no file for it."""
LOG, WORKING_FOLDER = PurePosixPath("log"), "work"
OURS = (SCRIPT, PART, SECRETS, WORK, COPIED, SET_UP, STATE, "log", "stamp", "ended", "learners")
"""What Atoll puts into a site's folder, besides `node-HOST`."""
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
    listed: list[PartFile]
    fetched: set[PartFile] = field(default_factory=set)

    @cached_property
    def written(self) -> dict[PartFile, PurePosixPath]:
        """The command's files, each with its path at home."""
        if self.label == SYNCER:
            return {}
        environments = {file.path.parent for file in self.listed if file.path.name in ENVIRONMENTS}
        found = {}
        for file in self.listed:
            first, *rest = file.path.parts
            if first in OURS or first.startswith("node-") or "__pycache__" in rest:
                continue
            if not environments.isdisjoint(file.path.parents):
                continue
            if first != WORKING_FOLDER:  # as with --output_dir ../out
                found[file] = "outside" / file.path
            elif not _is_from_here(file, Path(*rest)):
                found[file] = PurePosixPath(*rest)
        return found


def nodes_of(engine: Engine, name: str) -> list[Node]:
    """A stopped part's folders, if the engine can read them. Raises EngineError."""
    nodes: list[Node] = []
    for number, files in enumerate(engine.files(name), start=1):
        listed = files.listed()
        if all(listed != node.listed for node in nodes):  # nodes may share their disk
            nodes.append(Node(f"{name}.{number}" if nodes else name, engine.on, files, listed))
    return nodes


def _is_from_here(file: PartFile, original: Path) -> bool:
    """Whether a repeated `atoll up` has only copied this file there."""
    with suppress(OSError):
        stat = original.stat()
        return stat.st_size == file.num_bytes and int(stat.st_mtime) == int(file.modified_s)
    return False


def remove_part(engine: Engine, name: str, nodes: Sequence[Node] | None = None) -> list[str]:
    """Remove a stopped part, except for the command's files that weren't fetched. Returns a
    sentence for each folder that has such files. Raises EngineError.
    """
    if nodes is None:
        nodes = nodes_of(engine, name)
    sentences = []
    for node in nodes:
        left = {file: path for file, path in node.written.items() if file not in node.fetched}
        if left:
            folder = node.files.move_away(left, f"{engine.run}-{node.label}")
            largest = left[max(left, key=lambda file: file.num_bytes)]
            what = f"{len(left)} files, such as {largest}" if len(left) > 1 else largest
            sentences.append(f"left {what} ({_size(left)}) in {folder} on {node.on}")
    engine.remove(name)
    return sentences


class OutputFolder:
    """`NAME-output`. A repeated `atoll down` continues it, and another run gets a new one."""

    def __init__(self, run: str, run_id: str, say: Callable[[str], None]) -> None:
        self._origin, self._say = json.dumps({"run": run, "run_id": run_id}), say
        self.root = next(path for path in numbered(f"{run}-output") if self._may_use(path))

    def _may_use(self, path: Path) -> bool:
        with suppress(OSError):
            return (path / ORIGIN).read_text(encoding="utf-8") == self._origin
        return not path.exists()

    def _create(self) -> None:
        self.root.mkdir(exist_ok=True)
        (self.root / ORIGIN).write_text(self._origin, encoding="utf-8")

    def save(self, name: str, text: str) -> None:
        """Save a file of ours, such as a log, unless it is empty."""
        if text:
            self._create()
            (self.root / name).write_text(text, encoding="utf-8")

    def fetch(self, parts: Sequence[Sequence[Node]]) -> None:
        """Download the parts' logs and files. Raises EngineError, SettingsError and OSError."""
        nodes = [node for of_part in parts for node in of_part]
        for node in nodes:
            log_name = PurePosixPath(f"{node.label}.log")
            small = {file: log_name for file in node.listed if file.path == LOG}
            for file, path in node.written.items():
                if file.num_bytes < LARGE_BYTES and not OPTIMIZER_STATE.fullmatch(str(path)):
                    small[file] = node.label / path
            self._download(node, small)
        # The site that wrote a large file last has come the furthest.
        main_site = max(parts, key=_last_large_write_s, default=())
        wanted = self._wanted_checkpoints(main_site)
        for node in main_site:
            large = {}
            for file, path in _large_files(node).items():
                if _checkpoint_of(path) in (None, *wanted):
                    large[file] = node.label / path
            self._download(node, large)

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
                with suppress(ValueError, TypeError, KeyError):  # it may have no best checkpoint
                    state = json.loads((self.root / node.label / path).read_bytes())
                    name = PurePosixPath(state["best_model_checkpoint"]).name
                    best[checkpoint.parent] = checkpoint.with_name(name)
        return set((newest | best).values())

    def _download(self, node: Node, paths: Mapping[PartFile, PurePosixPath]) -> None:
        if not paths:
            return
        self._create()
        targets = {file: self.root / path for file, path in paths.items()}
        new = [file for file, target in targets.items() if not target.exists()]
        if sum(file.num_bytes for file in new) > shutil.disk_usage(self.root).free:
            raise SettingsError(f"{self.root} has no room for {_size(new)} from {node.label}")
        if sum(file.num_bytes for file in new) >= LARGE_BYTES:
            self._say(f"fetching {_size(new)} from {node.label}")
        with about(node.label, node.on):
            node.files.download(targets)
        node.fetched.update(targets)


def numbered(stem: str) -> Iterable[Path]:
    """STEM, STEM-2, STEM-3, and so on."""
    return (Path(stem if number == 1 else f"{stem}-{number}") for number in count(1))


def _large_files(node: Node) -> dict[PartFile, PurePosixPath]:
    return {
        file: path
        for file, path in node.written.items()
        if file.num_bytes >= LARGE_BYTES and not OPTIMIZER_STATE.fullmatch(str(path))
    }


def _last_large_write_s(nodes: Sequence[Node]) -> float:
    return max((file.modified_s for node in nodes for file in _large_files(node)), default=0.0)


def _checkpoint_of(path: PurePosixPath) -> PurePosixPath | None:
    return next((folder for folder in path.parents if CHECKPOINT.fullmatch(folder.name)), None)


def _size(files: Collection[PartFile]) -> str:
    return f"{sum(file.num_bytes for file in files) / 1e6:,.1f} MB"
