"""The rules for the structure of the source, which `test_structure.py` checks.

A rule reads the syntax tree of a file and yields complaints: a line number, and what to do instead.
Rules don't import the code, so they work for broken modules too.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

RANKS = """
cli > demo
> launcher > launcher.node > launcher.model > launcher.config, launcher.scripts
> simulator
> learner.unedited > learner.unedited.guess, integrations > learner.adapter > learner.dataloader
> learner, syncer > syncer.merger
> common > common.links > common.observe > common.store > common.protocol
> tensors
> core.syncer > core.learner, core.workload > core.method > core
"""
"""A package only imports packages that come after it. Those with a comma between them don't import
each other. A subpackage that isn't listed belongs to its parent."""

BANNED_IN_CORE = {
    "asyncio": "the driver waits, the core returns effects",
    "datetime": "the time is told as now_s",
    "importlib": "imports are written out",
    "logging": "return the reason, the driver logs it",
    "multiprocessing": "the core has one caller",
    "numpy": "no tensors in the core",
    "os": "no environment, no files, no process",
    "random": "dice are thrown by the driver",
    "secrets": "dice are thrown by the driver",
    "socket": "the driver has the sockets",
    "subprocess": "the core starts nothing",
    "threading": "the core has one caller",
    "time": "the time is told as now_s",
    "torch": "no tensors in the core",
    "uuid": "ids are counted, or told",
}
BANNED_CALLS_IN_CORE = {
    "hash": "differs between processes for text",
    "id": "differs between processes",
    "input": "the core reads nothing",
    "open": "the core reads and writes nothing",
    "print": "return the reason, the driver says it",
    "sum": "rounds differently in other versions of Python: `total` for whole numbers, "
    "math.fsum for floats",
    "__import__": "imports are written out",
}
BANNED_IN_WIRE = dict.fromkeys(
    ("aiohttp", "asyncio", "http", "socket", "ssl", "urllib", "websockets"),
    "wire turns messages into bytes and back, the drivers send them",
)
SUM_HELPER = "total"

_SET_METHODS = {"union", "intersection", "difference", "symmetric_difference"}
_SET_TYPES = {"set", "frozenset", "Set", "AbstractSet", "FrozenSet", "MutableSet"}
_KEEPS_ORDER = {"list", "tuple", "iter", "enumerate", "map", "filter", "zip", "reversed"}
Function = ast.FunctionDef | ast.AsyncFunctionDef


@dataclass(frozen=True, slots=True)
class Complaint:
    """A line number, and what to do instead."""

    line: int
    text: str


def parse_ranks(ranks: str) -> dict[str, int]:
    """The rank of each package. It can import those with a lower rank."""
    levels = [[name.strip() for name in level.split(",")] for level in ranks.split(">")]
    return {name: len(levels) - index for index, level in enumerate(levels) for name in level}


def module_of(path: Path, source_root: Path) -> str:
    """The module of a file, such as `atoll.core.ids`."""
    parts = path.relative_to(source_root.parent).with_suffix("").parts
    return ".".join(parts).removesuffix(".__init__")


def package_of(module: str, ranks: Collection[str]) -> str:
    """The innermost ranked package of a module, such as `core.method`; empty if there is none."""
    around = [package for package in ranks if f"{module}.".startswith(f"atoll.{package}.")]
    return max(around, key=len, default="")


def imported_names(tree: ast.AST) -> Iterator[tuple[int, str]]:
    """Each imported name with its line, also inside functions. `from a import b` gives `a.b`.

    ruff forbids relative imports.
    """
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((node.lineno, f"{node.module}.{alias.name}") for alias in node.names)


def import_direction(tree: ast.AST, package: str, ranks: dict[str, int]) -> Iterator[Complaint]:
    """Imports only go to lower ranks."""
    for line, name in imported_names(tree):
        target = package_of(name, ranks)
        if target not in ("", package) and ranks[target] >= ranks[package]:
            text = f"atoll.{package} must not import atoll.{target}: imports go down only"
            yield Complaint(line, text)


def past_the_interface(tree: ast.AST) -> Iterator[Complaint]:
    """The workload imports only the method's interface, and assigns nothing in its views."""
    for line, name in imported_names(tree):
        if name.startswith("atoll.core.method") and ".method.interface." not in name:
            yield Complaint(line, f"the workload must not import {name}: use method/interface.py")
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute | ast.Subscript) and not isinstance(node.ctx, ast.Load):
            owner = ast.unparse(node.value)
            if re.match(r"((self\.)?state\.)?view\b|(member|fragment)\b", owner):
                yield Complaint(node.lineno, f"the workload must not change {owner}")


def core_imports(tree: ast.AST) -> Iterator[Complaint]:
    """The core only imports itself and the standard library, without clocks, random and I/O."""
    for line, module in imported_names(tree):
        root = module.partition(".")[0]
        if root in BANNED_IN_CORE:
            yield Complaint(line, f"core must not import {root}: {BANNED_IN_CORE[root]}")
        elif root == "atoll":
            if not (module == "atoll.core" or module.startswith("atoll.core.")):
                yield Complaint(line, f"core must not import {module}: it imports nothing of ours")
        elif root not in sys.stdlib_module_names:
            yield Complaint(line, f"core must not import {root}: standard library only")


def wire_imports(tree: ast.AST) -> Iterator[Complaint]:
    """`wire` uses no sockets."""
    for line, module in imported_names(tree):
        root = module.partition(".")[0]
        if root in BANNED_IN_WIRE:
            yield Complaint(line, f"wire must not import {root}: {BANNED_IN_WIRE[root]}")


def core_calls(tree: ast.AST) -> Iterator[Complaint]:
    """The core calls no builtins that differ between processes or versions, or do I/O."""
    helpers = [
        node for node in ast.walk(tree) if isinstance(node, Function) and node.name == SUM_HELPER
    ]
    excused = {id(node) for helper in helpers for node in ast.walk(helper)}
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Name):
            continue
        name = node.func.id
        if name in BANNED_CALLS_IN_CORE and not (name == "sum" and id(node) in excused):
            yield Complaint(
                node.lineno, f"core must not call {name}(): {BANNED_CALLS_IN_CORE[name]}"
            )


def core_set_iteration(tree: ast.AST) -> Iterator[Complaint]:
    """The core never iterates over a set, because its order can differ."""
    attributes = _set_attributes(tree)
    for scope in _scopes(tree):
        known = _Sets(names=_set_names(scope), attributes=attributes)
        for node in _own_nodes(scope):
            for walked in _walked_by(node):
                if known.contains(walked):
                    text = "core must not iterate over a set: sort it first, or keep a dict"
                    yield Complaint(walked.lineno, text)


def core_tests(tree: ast.AST) -> Iterator[Complaint]:
    """Tests of the core don't sleep, and don't import torch."""
    for line, module in imported_names(tree):
        if module.partition(".")[0] in ("torch", "numpy"):
            yield Complaint(line, "tests of the core must not import tensors")
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and node.attr == "sleep":
            yield Complaint(node.lineno, "tests of the core must not sleep: tell the core the time")


def _last_name(node: ast.AST | None) -> str:
    if isinstance(node, ast.Name):
        return node.id
    return node.attr if isinstance(node, ast.Attribute) else ""


@dataclass(frozen=True, slots=True)
class _Sets:
    """Variables of a function and attributes of a file that contain sets."""

    names: frozenset[str]
    attributes: frozenset[str]

    def contains(self, node: ast.AST) -> bool:
        """Whether the expression is a set, as far as one can tell without types."""
        if isinstance(node, ast.Name):
            return node.id in self.names
        if isinstance(node, ast.Attribute):
            return node.attr in self.attributes
        if isinstance(node, ast.BinOp) and isinstance(
            node.op, ast.BitOr | ast.BitAnd | ast.Sub | ast.BitXor
        ):
            return any(self.contains(side) or _is_keys(side) for side in (node.left, node.right))
        if isinstance(node, ast.IfExp):
            return self.contains(node.body) or self.contains(node.orelse)
        return _is_set_display(node)


def _is_set_display(node: ast.AST | None) -> bool:
    if isinstance(node, ast.Set | ast.SetComp):
        return True
    if not isinstance(node, ast.Call):
        return False
    if isinstance(node.func, ast.Attribute):
        return node.func.attr in _SET_METHODS
    return _last_name(node.func) in ("set", "frozenset")


def _is_keys(node: ast.AST) -> bool:
    return (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "keys"
    )


def _is_set_annotation(node: ast.AST | None) -> bool:
    if isinstance(node, ast.Subscript):
        node = node.value
    return _last_name(node) in _SET_TYPES


def _scopes(tree: ast.AST) -> list[ast.AST]:
    return [tree, *(node for node in ast.walk(tree) if isinstance(node, Function))]


def _own_nodes(scope: ast.AST) -> Iterator[ast.AST]:
    """The nodes of a scope, without those of inner functions."""
    for child in ast.iter_child_nodes(scope):
        yield child
        if not isinstance(child, Function):
            yield from _own_nodes(child)


def _assignments(nodes: Iterable[ast.AST]) -> Iterator[tuple[ast.AST, bool]]:
    """The targets of assignments, and whether each gets a set."""
    for node in nodes:
        if isinstance(node, ast.AnnAssign):
            yield node.target, _is_set_annotation(node.annotation) or _is_set_display(node.value)
        elif isinstance(node, ast.Assign):
            for target in node.targets:
                yield target, _is_set_display(node.value)


def _set_names(scope: ast.AST) -> frozenset[str]:
    found = {
        target.id
        for target, is_set in _assignments(_own_nodes(scope))
        if is_set and isinstance(target, ast.Name)
    }
    if isinstance(scope, Function):
        every = [*scope.args.posonlyargs, *scope.args.args, *scope.args.kwonlyargs]
        found |= {each.arg for each in every if _is_set_annotation(each.annotation)}
    return frozenset(found)


def _set_attributes(tree: ast.AST) -> frozenset[str]:
    found = {
        target.attr
        for target, is_set in _assignments(ast.walk(tree))
        if is_set and isinstance(target, ast.Attribute)
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.ClassDef):
            found |= _set_names(node)
    return frozenset(found)


def _walked_by(node: ast.AST) -> list[ast.expr]:
    """The expressions that this node iterates over."""
    if isinstance(node, ast.For | ast.comprehension):
        return [node.iter]
    if isinstance(node, ast.Starred):
        return [node.value]
    if isinstance(node, ast.Call):
        is_join = isinstance(node.func, ast.Attribute) and node.func.attr == "join"
        if is_join or (isinstance(node.func, ast.Name) and node.func.id in _KEEPS_ORDER):
            return list(node.args)
        if isinstance(node.func, ast.Attribute) and node.func.attr == "pop" and not node.args:
            return [node.func.value]
    return []


STARTERS = {
    "Thread": "new_thread",
    "Timer": "new_thread",
    "start_new_thread": "new_thread",
    "create_task": "start_task",
    "ensure_future": "start_task",
    "ThreadPoolExecutor": "thread_pool",
}
"""What starts work in the background, and what to use from `atoll.threads` instead."""


def background_work(tree: ast.AST) -> Iterator[Complaint]:
    """Threads and tasks are started through `atoll.threads`, so that none of them dies quietly."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Call | ast.ClassDef):
            continue
        used = [node.func] if isinstance(node, ast.Call) else node.bases
        for name in map(_last_name, used):
            if name in STARTERS:
                yield Complaint(node.lineno, f"use atoll.threads.{STARTERS[name]}, not {name}")


DELETERS = {"unlink", "rmdir", "rmtree", "removedirs", "delete"}
_SHELL_DELETES = re.compile(r"(^|[\s;&|(])(rm|rmdir|unlink) +[-\"'$./{]|\s-delete\b")


def deleting(tree: ast.AST) -> Iterator[Complaint]:
    """Files are deleted through `atoll.deleting`, which knows the names that are Atoll's."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute | ast.Name):
            name, owner = _last_name(node), _last_name(getattr(node, "value", None))
            is_run_folders = name == "delete" and owner in ("folder", "_folder")
            is_method = isinstance(node, ast.Attribute) and name in DELETERS and not is_run_folders
            if is_method or name == "rmtree" or (name, owner) == ("remove", "os"):
                yield Complaint(node.lineno, f"use atoll.deleting, not {name}")
        elif isinstance(node, ast.Constant) and _SHELL_DELETES.search(str(node.value)):
            yield Complaint(node.lineno, "shell code that deletes belongs in deleting.sh")


_SCRIPT_DELETES = re.compile(r"(?<![\w.-])(rm|rmdir|unlink|shred)(?![\w.-])|\s--?(delete|remove)\b")


def deleting_in_script(text: str) -> Iterator[Complaint]:
    """Shell scripts delete files through the functions in `deleting.sh`."""
    for number, line in enumerate(text.splitlines(), 1):
        if not line.lstrip().startswith("#") and _SCRIPT_DELETES.search(line):
            yield Complaint(number, "shell code that deletes belongs in deleting.sh")


_SHELL_SYNTAX = re.compile(
    r"""
    ^\#!/ | \s(&&|\|\|)\s | \$\( | [;\n]\s*(then|do|done|fi|esac)[ ]*($|[;\n])
    | (\]|\)\));\s*(then|do)\s | \s\|\s+(awk|cut|grep|head|sed|sort|tail|tr|xargs)\s
    | "\$[\w@{].*[;\n] | [;\n].*"\$[\w@{] | /dev/null\s*;
    """,
    re.VERBOSE,
)


def shell_scripts(tree: ast.AST) -> Iterator[Complaint]:
    """A string may hold one simple command. More belongs in a file that ShellCheck reads."""
    docstrings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)}
    for node in ast.walk(tree):
        if isinstance(node, ast.JoinedStr):
            pieces = (each.value if isinstance(each, ast.Constant) else "X" for each in node.values)
            text = "".join(map(str, pieces))
        elif isinstance(node, ast.Constant) and node not in docstrings:
            text = (
                node.value.decode("latin-1") if isinstance(node.value, bytes) else str(node.value)
            )
        else:
            continue
        if _SHELL_SYNTAX.search(text):
            yield Complaint(node.lineno, "shell scripts belong in launcher/scripts/, as .sh files")


def private_names(tree: ast.Module, public: Collection[str]) -> Iterator[Complaint]:
    """Uses of Atoll other than `atoll.NAME`, with one of these public names."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            names = [f"{node.module}.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            names = [f"{node.value.id}.{node.attr}"]
        else:
            continue
        for name in names:
            if name.startswith("atoll.") and name.removeprefix("atoll.") not in public:
                yield Complaint(node.lineno, f"{name} isn't public: add it to atoll/__init__.py")


MESSAGE_NAME = re.compile(r"(^|_)(why|sentence|trouble|degraded|leaving)$")
"""The names of variables, fields and keys that hold a message for people."""
TEXT_READERS = {
    *("startswith", "endswith", "removeprefix", "removesuffix", "replace", "find", "index"),
    *("partition", "rpartition", "search", "match", "fullmatch", "findall", "sub"),
}


def _is_sentence(node: ast.AST) -> bool:
    """Whether the node is a string literal with several words."""
    if isinstance(node, ast.JoinedStr):
        return any(map(_is_sentence, node.values))
    is_text = isinstance(node, ast.Constant) and isinstance(node.value, str)
    return is_text and re.search(r"[a-z] [a-z]", ast.unparse(node)) is not None


def sentence_constants(tree: ast.Module) -> Iterator[str]:
    """The names of a module's constants that hold a sentence."""
    for node in tree.body:
        if isinstance(node, ast.Assign) and _is_sentence(node.value):
            yield from (target.id for target in node.targets if isinstance(target, ast.Name))


def reading_sentences(tree: ast.AST, constants: Collection[str]) -> Iterator[Complaint]:
    """No code searches a message, takes it apart, or compares it with a fixed sentence.

    Comparing two messages with each other is allowed: that only avoids printing a line twice.
    """

    def is_message(node: ast.AST) -> bool:
        if isinstance(node, ast.Call) and _last_name(node.func) == "str" and node.args:
            return _last_name(node.args[0]) in ("error", "reason") or is_message(node.args[0])
        if isinstance(node, ast.Subscript) and isinstance(node.slice, ast.Constant):
            return MESSAGE_NAME.search(str(node.slice.value)) is not None
        return MESSAGE_NAME.search(_last_name(node)) is not None

    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            operands = [node.left, *node.comparators]
            is_search = isinstance(node.ops[0], ast.In | ast.NotIn) and is_message(operands[1])
            is_read = is_search or (
                any(map(is_message, operands)) and any(map(_is_sentence, operands))
            )
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute):
            if node.func.attr not in TEXT_READERS or _last_name(node.func.value) == "structs":
                continue
            operands = [node.func.value, *node.args]
            is_read = any(map(is_message, operands))
        else:
            continue
        if is_read or any(_last_name(operand) in constants for operand in operands):
            yield Complaint(node.lineno, "don't read a sentence: branch on a type or a code")
