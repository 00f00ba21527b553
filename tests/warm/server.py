"""A Python process that has imported everything, and forks one for each program that asks.

    python server.py ADDRESS MODULE...

`hook/sitecustomize.py` is the client. A fork takes over the client's files, environment and
arguments, and runs its program as a new interpreter would. The server has no threads or connections
that a fork could miss. It exits at any input or the end of it, and prints the programs that still
run then.
"""

from __future__ import annotations

import atexit
import ctypes
import fcntl
import gc
import importlib
import io
import linecache
import marshal
import os
import pkgutil
import runpy
import select
import selectors
import signal
import socket
import struct
import sys
import tempfile
import threading
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn

LEFT_OUT = ("transformers", "lightning", "jax", "fine_tune", "on_ray", "fused_loops", "__main__")
"""Modules of Atoll that are left out."""
LIVE_AS_LONG_AS_PYTEST = ("multiprocessing.forkserver", "multiprocessing.resource_tracker")
LAST_EXITS_S = 3.0
HIGH_NUMBER = 500
SYS_PIDFD_OPEN = 434


def import_all(names: list[str]) -> None:
    gc.disable()
    for name in names:
        module = importlib.import_module(name)
        for found in pkgutil.walk_packages(module.__path__, "atoll.") if name == "atoll" else ():
            if not found.name.endswith(LEFT_OUT):
                importlib.import_module(found.name)
    import torch

    torch.optim.Adam([torch.zeros(1)]).zero_grad()  # the first optimizer imports much more
    gc.freeze()  # or a fork's garbage collection would copy the memory that all forks share
    gc.set_threshold(50_000)
    gc.enable()


def serve(listener: socket.socket) -> None:
    events, forks = selectors.DefaultSelector(), dict[int, tuple[socket.socket, list[str]]]()
    events.register(listener, selectors.EVENT_READ)
    events.register(0, selectors.EVENT_READ)
    limit_s = None
    while (forks or limit_s is None) and (ready := events.select(limit_s)):
        for key, _ in ready:
            if key.fd == 0:
                events.unregister(0)
                limit_s = LAST_EXITS_S
            elif key.fileobj is listener:
                client = listener.accept()[0]
                await_killed(forks)
                with suppress(OSError, EOFError):  # it was killed meanwhile
                    pid, words = fork_for(client)
                    forks[pid] = client, words
                    events.register(pidfd_open(pid), selectors.EVENT_READ, pid)
                    client.send(b"%d" % pid)
            else:
                events.unregister(key.fd)
                os.close(key.fd)
                code = os.waitstatus_to_exitcode(os.waitpid(key.data, 0)[1])
                with forks.pop(key.data)[0] as client, suppress(OSError):
                    client.send(b"%d" % code)
    for pid, (_, words) in forks.items():
        if not any(helper in word for helper in LIVE_AS_LONG_AS_PYTEST for word in words):
            print(*words)
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)


def pidfd_open(pid: int) -> int:
    """Like `os.pidfd_open`, which conda's Python lacks."""
    return ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, pid, 0)


def await_killed(forks: dict[int, tuple[socket.socket, list[str]]]) -> None:
    """A fork dies a moment after its client. Its successor may need its port or its locks."""
    clients = select.poll()
    pids = {client.fileno(): pid for pid, (client, _) in forks.items()}
    for number in pids:
        clients.register(number, select.POLLHUP)
    for number, _ in clients.poll(0):
        os.kill(pids[number], signal.SIGKILL)
        os.waitid(os.P_PID, pids[number], os.WEXITED | os.WNOWAIT)


def fork_for(client: socket.socket) -> tuple[int, list[str]]:
    _, user, _ = struct.unpack("3i", client.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    if user != os.getuid():
        raise PermissionError
    raw, files, _, _ = socket.recv_fds(client, 1 << 20, 200)
    request = marshal.loads(raw)
    pid = os.fork()
    if pid == 0:
        try:
            take_over(request, files)
            exit_with(run(request))
        finally:
            os._exit(1)  # never back into the server's loop
    for number in files:
        os.close(number)
    return pid, request["orig_argv"]


def take_over(request: dict[str, Any], files: list[int]) -> None:
    """Become like the client."""
    os.setsid()
    *moved, lifeline = (fcntl.fcntl(number, fcntl.F_DUPFD_CLOEXEC, HIGH_NUMBER) for number in files)
    os.closerange(0, HIGH_NUMBER)
    for old, number in zip(moved, request["numbers"], strict=True):
        os.dup2(old, number)
        os.close(old)
    # When the client dies, this pipe closes, and the kernel kills us at once.
    fcntl.fcntl(lifeline, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(lifeline, fcntl.F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(lifeline, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)
    with suppress(BlockingIOError):
        os.read(lifeline, 1)
        os._exit(1)  # it has died already
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number in request["ignored"]:
        signal.signal(number, signal.SIG_IGN)
    os.chdir(request["folder"])
    os.umask(request["umask"])
    os.environ.clear()
    os.environ.update(request["environment"])
    tempfile.tempdir = None
    sys.stdin = sys.__stdin__ = open(0, closefd=False)  # noqa: SIM115
    sys.argv, sys.orig_argv, sys.path[:] = request["argv"], request["orig_argv"], request["path"]
    torch = sys.modules["torch"]
    torch.set_num_threads(int(os.environ.get("OMP_NUM_THREADS", os.cpu_count())))
    torch.default_generator.seed()
    sys.modules["numpy"].random.seed()
    sys.is_warm = True
    sys.modules.pop("sitecustomize", None)
    importlib.invalidate_caches()
    importlib.import_module("sitecustomize")


def run(request: dict[str, Any]) -> int:
    """Run the client's program, and return its exit code."""
    option, what = request["how"]
    if not request["is_safe_path"]:
        folders = {"-m": os.getcwd(), "-c": ""}  # noqa: PTH109
        sys.path.insert(0, folders.get(option, str(Path(what[:4000]).absolute().parent)))
    main = sys.modules["__main__"] = ModuleType("__main__")
    try:
        if option == "-m":
            if not hasattr(sys.modules.get(what), "__path__"):  # or runpy warns that it has run
                sys.modules.pop(what, None)
            runpy._run_module_as_main(what)
        elif option == "-c":
            code = compile(what, "<string>", "exec")
            if sys.version_info >= (3, 13):  # its tracebacks show the source of -c
                linecache._register_code(code, what, "<string>")
            exec(code, vars(main))
        else:
            main.__file__ = str(Path(what).absolute())
            exec(compile(Path(what).read_bytes(), main.__file__, "exec"), vars(main))
    except SystemExit as end:
        if isinstance(end.code, int | None):
            return (end.code or 0) % 256
        print(end.code, file=sys.stderr)
        return 1
    except BaseException as error:  # noqa: BLE001  # the top of the program
        sys.last_value = error.with_traceback(error.__traceback__.tb_next)
        sys.excepthook(type(error), error, error.__traceback__)
        return -signal.SIGINT if isinstance(error, KeyboardInterrupt) else 1
    return 0


def exit_with(code: int) -> NoReturn:
    """End as an interpreter does, but without freeing every object, which takes long with torch."""
    threading._shutdown()
    atexit._run_exitfuncs()
    for file in gc.get_objects():  # those of the server are frozen, and so not listed
        if issubclass(type(file), io.BufferedWriter | io.TextIOWrapper):
            with suppress(OSError, ValueError):
                file.flush()
    if code < 0:
        signal.signal(-code, signal.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


if __name__ == "__main__":
    __name__ = "runpy.warm"  # Atoll looks for a script's loops in the stack, and skips runpy's
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listening:
        listening.bind(f"\0{sys.argv[1]}")
        listening.listen(100)
        print("listening", flush=True)  # clients can queue up while we import
        import_all(sys.argv[2:])
        serve(listening)
    os._exit(0)
