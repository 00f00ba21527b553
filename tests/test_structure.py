"""Rules for the source: which package may import which, and what the core may use.

`structure/rules.py` has the rules. The second half of this file tests that they find violations.
"""

from __future__ import annotations

import ast
import json
import os
import re
import subprocess
import sys
import textwrap
from collections import Counter
from collections.abc import Callable, Iterable
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import atoll
import draw_map
import plant_bugs
from structure import rules
from structure.rules import Complaint

ROOT = Path(__file__).resolve().parent.parent
SOURCE = ROOT / "src" / "atoll"
RANKS = rules.parse_ranks(rules.RANKS)


def sources(package: str = "") -> list[Path]:
    return sorted((SOURCE / package).rglob("*.py"))


@cache
def parse(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), filename=str(path))


def listed(paths: Iterable[Path], rule: Callable[[ast.Module, Path], Iterable[Complaint]]) -> str:
    """All complaints of a rule, one per line."""
    return "\n".join(
        f"{path.relative_to(ROOT)}:{each.line}: {each.text}"
        for path in paths
        for each in rule(parse(path), path)
    )


def test_every_planted_bug_still_fits_the_source() -> None:
    """CI doesn't plant them, so a change of the source could leave one behind."""
    assert [bug.what for bug in plant_bugs.all_bugs() if not bug.fits()] == []


def test_nothing_turns_bytes_into_code() -> None:
    """So that no message from another machine can run code (SECURITY.md)."""
    runs_code = re.compile(r"eval|exec|(torch|yaml|\w*pickle|dill|marshal)\.(\w+_)?loads?")
    calls = [node for path in sources() for node in ast.walk(parse(path))]
    names = {ast.unparse(node.func) for node in calls if isinstance(node, ast.Call)}
    assert set(filter(runs_code.fullmatch, names)) <= {"yaml.safe_load"}


def test_no_two_classes_have_the_same_name() -> None:
    """One word for one thing. Each integration has a callback, which is the same thing."""
    paths = set(sources()) - set(sources("simulator"))  # its classes stand in for the real ones
    nodes = [node for path in paths for node in parse(path).body]
    names = Counter(node.name for node in nodes if isinstance(node, ast.ClassDef))
    assert [name for name, count in names.items() if count > 1] == ["AtollCallback"]


def assert_none(complaints: str) -> None:
    if complaints:
        pytest.fail(complaints, pytrace=False)


def run_python(program: str, *flags: str) -> subprocess.CompletedProcess[str]:
    """Run a program in a new Python process that can import `atoll`."""
    environment = {**os.environ, "PYTHONPATH": str(SOURCE.parent)}
    command = [sys.executable, *flags, "-c", textwrap.dedent(program)]
    return subprocess.run(command, capture_output=True, text=True, check=False, env=environment)


# The source follows the rules.


def test_every_package_has_a_rank_and_a_folder_of_tests() -> None:
    packages = {path.parent.name for path in SOURCE.glob("*/__init__.py")}
    assert packages == {package.partition(".")[0] for package in RANKS}
    assert [package for package in packages if not (ROOT / "tests" / package).is_dir()] == []


def test_packages_only_import_those_below_them() -> None:
    def rule(tree: ast.Module, path: Path) -> Iterable[Complaint]:
        package = rules.package_of(rules.module_of(path, SOURCE), RANKS)
        return rules.import_direction(tree, package, RANKS) if package else ()

    assert_none(listed(sources(), rule))


def test_workload_only_imports_the_interface_of_the_method() -> None:
    """The ranks keep the method from importing the workload."""
    assert_none(listed(sources("core/workload"), lambda tree, _: rules.past_the_interface(tree)))


READERS_OF_FOREIGN_TEXT = {
    "common/links/control_link.py": "the errors of websockets",
    "common/store/bucket.py": "the errors of obstore",
    "launcher/config/run_file.py": "the errors of tomllib",
    "launcher/engines/k8s_states.py": "the output of kubectl",
    "launcher/engines/shell.py": "the output of ssh",
    "launcher/engines/sky.py": "the output of sky",
    "launcher/log_excerpts.py": "a command's log, from which it picks the lines to show",
    "launcher/node/last_error.py": "a command's log, from which it picks the error to show",
    "learner/distributed/ranks.py": "the errors of torch.distributed",
    "syncer/merger/on_ray.py": "the errors of Ray",
    "demo/device_trial.py": "the errors of torch",
    "demo/trainer/loop.py": "the errors of torch",
}


def test_no_code_reads_a_sentence() -> None:
    """Problems are types (`core/problems.py`), so that any message can be reworded safely."""
    defined = {
        (rules.module_of(path, SOURCE), name)
        for path in sources()
        for name in rules.sentence_constants(parse(path))
    }

    def rule(tree: ast.Module, path: Path) -> Iterable[Complaint]:
        seen = {rules.module_of(path, SOURCE), *(name for _, name in rules.imported_names(tree))}
        constants = {name for module, name in defined if seen & {module, f"{module}.{name}"}}
        return rules.reading_sentences(tree, constants)

    excused = {SOURCE / name for name in READERS_OF_FOREIGN_TEXT}
    readers = {path for path in sources() if [*rule(parse(path), path)]}
    assert_none(listed(sorted(readers - excused), rule))
    assert excused <= readers, "remove the files that no longer need an exception"


@pytest.mark.parametrize(
    ("code", "is_found"),
    [
        ("UNREACHABLE in error.why", True),
        ("state.ending != UNREACHABLE", True),
        ("status['why'] == 'the run is over'", True),
        ("'timeout' in str(error)", True),
        ("reason.sentence.startswith('the run')", True),
        ("re.sub(pattern, advice, health['why'])", True),
        ("why != last_why", False),
        ("reason.code == ENDED", False),
    ],
)
def test_rule_finds_code_that_reads_a_sentence(code: str, is_found: bool) -> None:
    assert bool([*rules.reading_sentences(ast.parse(code), {"UNREACHABLE"})]) == is_found


def test_method_knows_nothing_about_jobs() -> None:
    """It only passes on the messages that contain them."""
    about_jobs = ("job", "plans", "placeholders", "quality", "received", "scaling")
    prefixes = tuple(f"atoll.core.{module}." for module in about_jobs)
    names = [
        name for path in sources("core/method") for _, name in rules.imported_names(parse(path))
    ]
    assert [name for name in names if f"{name}.".startswith(prefixes)] == []


def test_decisions_reach_the_workload_only_through_its_interface() -> None:
    """`state.py` and the status also read the workload's state, but decide nothing."""
    imported = rules.imported_names(parse(SOURCE / "core/syncer/core.py"))
    names = [name for _, name in imported if name.startswith("atoll.core.workload")]
    assert names == ["atoll.core.workload.workload.JobWorkload"]


@pytest.mark.parametrize(
    "code",
    [
        "from atoll.core.method.roster import Member",
        "from atoll.core.method import timing",
        "state.view.phase = ENDED",
        "view.guests[name] = 0",
        "member.step += 1",
        "del state.view.roster.members[name]",
    ],
)
def test_reaching_past_the_interface_is_found(code: str) -> None:
    assert list(rules.past_the_interface(ast.parse(code)))


def test_adapters_only_use_public_names() -> None:
    """So anybody can write one. ruff sees to it that they use no private attributes."""
    public = list(atoll._PUBLIC)
    paths = [*sources("integrations"), *ROOT.glob("examples/adapter/*.py")]
    assert_none(listed(paths, lambda tree, _: rules.private_names(tree, public)))


@pytest.mark.parametrize(
    "code",
    [
        "import atoll.learner.adapter",
        "from atoll.learner import join",
        "from atoll import learner",
        "atoll.learner.adapter.site",
    ],
)
def test_private_name_in_an_adapter_is_found(code: str) -> None:
    assert list(rules.private_names(ast.parse(code), ["join"]))


def test_only_the_hooks_import_the_guesses() -> None:
    """The launcher also reads the sites' commands: a site in a queue can't say what data it has."""
    guesses = "atoll.learner.unedited.guess"
    paths = set(sources()) - {*sources("learner/unedited"), SOURCE / "__init__.py"}
    imports = {
        (rules.module_of(path, SOURCE), name)
        for path in paths
        for _, name in rules.imported_names(parse(path))
        if name.startswith(guesses)
    }
    assert imports == {("atoll.launcher.site_list", f"{guesses}.command.data_source")}


def test_modules_import_each_other_in_no_circle() -> None:
    """Not even for types. Only the simulator's world and its nodes may name each other."""
    paths = {rules.module_of(path, SOURCE): path for path in sources()}
    imports = {
        module: {
            name if name in paths else name.rpartition(".")[0]
            for _, name in rules.imported_names(parse(path))
        }
        for module, path in paths.items()
        if module not in ("atoll", "atoll.simulator.world")
    }
    TopologicalSorter(imports).prepare()


def test_core_has_no_forbidden_imports() -> None:
    assert_none(listed(sources("core"), lambda tree, _: rules.core_imports(tree)))


def test_core_calls_nothing_that_differs_between_runs() -> None:
    assert_none(listed(sources("core"), lambda tree, _: rules.core_calls(tree)))


def test_core_never_iterates_over_a_set() -> None:
    assert_none(listed(sources("core"), lambda tree, _: rules.core_set_iteration(tree)))


def test_threads_and_tasks_are_started_in_one_way() -> None:
    paths = set(sources()) - set(sources("simulator"))  # it has a Timer of its own, and no threads
    paths.remove(SOURCE / "threads.py")
    assert_none(listed(sorted(paths), lambda tree, _: rules.background_work(tree)))


def test_one_place_deletes() -> None:
    """The stores' drivers only provide the operation."""
    allowed = (
        "deleting.py",
        "common/store/disk.py",
        "common/store/folder.py",
        "common/store/bucket.py",
    )
    paths = set(sources()) - {SOURCE / name for name in allowed}
    assert_none(listed(sorted(paths), lambda tree, _: rules.deleting(tree)))


@pytest.mark.parametrize(
    "code",
    ["(a / b).unlink()", "rmtree(a)", "os.remove(a)", "go(store.delete)", "f'cd; rm -rf {a}'"],
)
def test_other_ways_to_delete_are_found(code: str) -> None:
    assert list(rules.deleting(ast.parse(code)))


def test_one_script_deletes() -> None:
    scripts = {path: path.read_text(encoding="utf-8") for path in SOURCE.rglob("*.sh")}
    deleting = [path for path, text in scripts.items() if any(rules.deleting_in_script(text))]
    assert deleting == [SOURCE / "launcher/scripts/deleting.sh"]


@pytest.mark.parametrize("code", ["rm a", "xargs /bin/rm", "a || rmdir b", "find . -delete"])
def test_other_ways_to_delete_in_a_script_are_found(code: str) -> None:
    assert list(rules.deleting_in_script(code))


def test_python_strings_hold_no_shell_scripts() -> None:
    """`atoll doctor` only prints commands for the user to run."""
    paths = set(sources()) - {SOURCE / "cli/doctor.py"}
    assert_none(listed(sorted(paths), lambda tree, _: rules.shell_scripts(tree)))


@pytest.mark.parametrize(
    "code",
    [
        "a = 'cd work && make'",
        "a = f'if [ -e {name} ]; then echo yes; fi'",
        "a = f'for pid in {pids}; do kill $pid; done'",
        "a = 'kill $(cat pid)'",
        "a = 'ls | xargs cat'",
        "a = 'read code; eval \"$code\"'",
        "a = b'#!/bin/sh'",
    ],
)
def test_shell_script_in_a_string_is_found(code: str) -> None:
    assert list(rules.shell_scripts(ast.parse(code)))


def test_wire_has_no_sockets() -> None:
    names = ("constants", "file_format", "frames", "letters", "limits", "model_files", "records")
    paths = [SOURCE / "common" / "protocol" / f"{name}.py" for name in names]
    assert_none(listed(paths, lambda tree, _: rules.wire_imports(tree)))


def test_tests_of_the_core_do_not_sleep_or_import_torch() -> None:
    paths = sorted((ROOT / "tests" / "core").rglob("*.py"))
    assert_none(listed(paths, lambda tree, _: rules.core_tests(tree)))


# Imports, versions and links.


def test_core_needs_only_the_standard_library() -> None:
    modules = [rules.module_of(path, SOURCE) for path in sources("core")]
    program = f"""
        import importlib, sys

        class Bare:
            def find_spec(self, name, path=None, target=None):
                root = name.partition(".")[0]
                if root != "atoll" and root not in sys.stdlib_module_names:
                    raise ModuleNotFoundError(f"core must import without {{root}}")

        sys.meta_path.insert(0, Bare())
        for name in {modules}:
            importlib.import_module(name)
    """
    done = run_python(program)
    assert done.returncode == 0, done.stderr


def test_help_loads_no_heavy_package() -> None:
    program = """
        import json, sys
        from atoll.cli import main
        try:
            main(["--help"])
        except SystemExit as end:
            assert not end.code, end.code
        print(json.dumps(sorted({name.partition(".")[0] for name in sys.modules})))
    """
    done = run_python(program)
    assert done.returncode == 0, done.stderr
    loaded = set(json.loads(done.stdout.splitlines()[-1]))
    heavy = {"torch", "numpy", "aiohttp", "cryptography", "safetensors", "websockets"}
    assert not loaded & heavy, "atoll --help must load commands late"


def test_commands_load_no_heavy_package_without_need(tmp_path: Path) -> None:
    program = f"""
        import sys
        from atoll.cli import COMMANDS, main

        def run(code, *arguments):
            try:
                found = main(arguments)
            except SystemExit as end:
                found = end.code
            assert found == code, (arguments, found)
            loaded = {{"torch", "numpy", "aiohttp", "safetensors"}} & {{*sys.modules}}
            assert not loaded, f"{{arguments}} loads {{loaded}}: import it late, where it is used"

        for command in COMMANDS:
            run(0, command, "--help")
        run(0, "init", "{tmp_path}/reef", "--address", "127.0.0.1:1")
        run(1, "watch", "--once", "{tmp_path}/reef")
        run(1, "down", "--only-stop", "{tmp_path}/reef")
    """
    done = run_python(program)
    assert done.returncode == 0, done.stderr


def test_syncer_imports_no_tensors() -> None:
    paths = sorted({*sources("syncer")} - {*sources("syncer/merger")})
    modules = [rules.module_of(path, SOURCE) for path in paths]
    program = f"""
        import sys
        sys.modules.update(torch=None, numpy=None)
        import atoll.cli.syncer, atoll.syncer.merger.on_ray, {", ".join(modules)}
    """
    done = run_python(program)
    assert done.returncode == 0, f"tensor work belongs in a merger:\n{done.stderr}"


def test_import_atoll_loads_only_itself() -> None:
    program = """
        import sys
        import atoll
        own = sys.stdlib_module_names
        print(sorted(name for name in sys.modules if name.partition(".")[0] not in own))
    """
    done = run_python(program, "-S")
    assert done.stdout.strip() == "['__main__', 'atoll']", done.stdout + done.stderr


def test_version_is_the_same_everywhere() -> None:
    project = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    source = (SOURCE / "__init__.py").read_text(encoding="utf-8")
    in_project = re.search(r'^version = "(.+)"', project, re.MULTILINE)
    in_package = re.search(r'^__version__: Final = "(.+)"', source, re.MULTILINE)
    assert in_project is not None
    assert in_package is not None
    assert in_project[1] == in_package[1]


def test_nobody_is_told_to_install_atoll_by_its_name() -> None:
    """The project isn't on PyPI. Whoever registered that name there would get to run code."""
    by_name = re.compile(r"atoll\[\w|install +['\"]?atoll\b")
    folders = ("src", "docs", "examples", "benchmarks", "studies", "scripts")
    paths = [path for folder in folders for path in (ROOT / folder).rglob("*")]
    texts = [path for path in [*paths, *ROOT.iterdir()] if path.suffix in (".py", ".md", ".toml")]
    assert [path for path in texts if by_name.search(path.read_text(encoding="utf-8"))] == []


def test_links_between_pages_work() -> None:
    pages = [
        page for folder in ("docs", "examples", "studies") for page in (ROOT / folder).rglob("*.md")
    ]
    dead = [
        f"{page.relative_to(ROOT)}: {target}"
        for page in (*pages, *ROOT.glob("*.md"))
        for target in re.findall(r"\]\(([^)#\s]+)", page.read_text(encoding="utf-8"))
        if "://" not in target and not (page.parent / target).exists()
    ]
    assert not dead, "these links are broken:\n" + "\n".join(dead)


def test_map_of_the_source_is_up_to_date() -> None:
    written = (ROOT / "docs" / "contributing" / "map.md").read_text(encoding="utf-8")
    assert written == draw_map.page(), "run python scripts/draw_map.py"
    architecture = (ROOT / "docs/contributing/architecture.md").read_text("utf-8")
    named = re.findall(r"`(\w+/[\w/]+\.py)`", architecture)
    gone = {name for name in named if not (SOURCE / name).exists() and not (ROOT / name).exists()}
    assert not gone, f"docs/contributing/architecture.md names missing files: {sorted(gone)}"


# The rules find violations.


def complaints_about(rule: Callable[[ast.Module], Iterable[Complaint]], snippet: str) -> list[str]:
    return [each.text for each in rule(ast.parse(textwrap.dedent(snippet)))]


def test_ranks_are_parsed_in_order() -> None:
    assert RANKS["cli"] > RANKS["learner"] == RANKS["syncer"] > RANKS["common"] > RANKS["core"]


@pytest.mark.parametrize(
    "snippet",
    [
        "import atoll.syncer",
        "import atoll.syncer.service as service",
        "from atoll import syncer",
        "from atoll.syncer import service",
        "def late():\n    from atoll.cli import main",
        "from atoll.common.store.log import reader",
    ],
)
def test_upward_import_is_found(snippet: str) -> None:
    def rule(tree: ast.Module) -> Iterable[Complaint]:
        return rules.import_direction(tree, "tensors", RANKS)

    assert len(complaints_about(rule, snippet)) == 1


@pytest.mark.parametrize(
    "snippet",
    [
        "from atoll.core.ids import FragmentId",
        "from atoll.tensors import layout",
        "from atoll.tensors.codecs import encode",
        "from atoll import __version__",
        "import torch",
    ],
)
def test_downward_import_is_allowed(snippet: str) -> None:
    def rule(tree: ast.Module) -> Iterable[Complaint]:
        return rules.import_direction(tree, "tensors", RANKS)

    assert complaints_about(rule, snippet) == []


@pytest.mark.parametrize(
    "snippet",
    [
        *(f"import {name}" for name in rules.BANNED_IN_CORE),
        "from os import environ",
        "from time import monotonic",
        "import os.path",
        "import msgspec",
        "from atoll.common.protocol import messages",
        "from atoll import tensors",
    ],
)
def test_forbidden_import_of_the_core_is_found(snippet: str) -> None:
    assert len(complaints_about(rules.core_imports, snippet)) == 1


def test_allowed_imports_of_the_core_pass() -> None:
    snippet = """
        import math
        from dataclasses import dataclass
        from atoll.core.ids import FragmentId
        from atoll.core import events
    """
    assert complaints_about(rules.core_imports, snippet) == []


@pytest.mark.parametrize("name", sorted(rules.BANNED_CALLS_IN_CORE))
def test_forbidden_call_of_the_core_is_found(name: str) -> None:
    assert len(complaints_about(rules.core_calls, f"x = {name}(y)")) == 1


def test_only_total_may_call_sum() -> None:
    assert complaints_about(rules.core_calls, "def total(values):\n    return sum(values)") == []
    assert complaints_about(rules.core_calls, "def mean(values):\n    return sum(values) / 2")


@pytest.mark.parametrize(
    "snippet",
    [
        "for x in {1, 2}: pass",
        "y = [x for x in set(z)]",
        "y = {x: 1 for x in frozenset(z)}",
        "y = list({x for x in z})",
        "y = tuple(set(z))",
        "y = next(iter({1}))",
        "y = ','.join(set(z))",
        "y = [*set(z)]",
        "for x in a.keys() - b.keys(): pass",
        "for x in a.union(b): pass",
        "def f(live: frozenset[str]):\n    for x in live: pass",
        "def f():\n    live = set()\n    return [x for x in live]",
        "def f():\n    live: set[str] = get()\n    return live.pop()",
        "class C:\n    live: set[str]\n    def f(self):\n        for x in self.live: pass",
        "class C:\n    def f(self):\n        self.live = set()\n        for x in self.live: pass",
    ],
)
def test_iteration_over_a_set_is_found(snippet: str) -> None:
    assert complaints_about(rules.core_set_iteration, snippet)


@pytest.mark.parametrize(
    "snippet",
    [
        "y = x in {1, 2}",
        "for x in sorted({1, 2}): pass",
        "y = [x for x in sorted(set(z))]",
        "y = len(set(z)) + max({1})",
        "for x in a.keys(): pass",
        "y = [x for x in z if x in set(w)]",
        "def f(live: set[str]):\n    return sorted(live)",
        "def f():\n    live = set()\n\ndef g():\n    live = []\n    return [x for x in live]",
        "y = stack.pop()",
    ],
)
def test_other_uses_of_sets_are_allowed(snippet: str) -> None:
    assert complaints_about(rules.core_set_iteration, snippet) == []


@pytest.mark.parametrize(
    "snippet",
    [
        "threading.Thread(target=work).start()",
        "class Own(Thread): ...",
        "loop.create_task(work())",
        "with ThreadPoolExecutor(2) as pool: ...",
    ],
)
def test_bare_thread_or_task_is_found(snippet: str) -> None:
    assert len(complaints_about(rules.background_work, snippet)) == 1


def test_socket_in_wire_is_found() -> None:
    assert complaints_about(rules.wire_imports, "import socket")
    assert complaints_about(rules.wire_imports, "from http import client")


def test_core_test_that_sleeps_or_imports_torch_is_found() -> None:
    assert complaints_about(rules.core_tests, "import time\ntime.sleep(1)")
    assert complaints_about(rules.core_tests, "from torch import nn")
