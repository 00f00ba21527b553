"""Python imports this at the start of every process in a test. It hands the program to the server.

This process then only stands in for the fork (`../server.py`). It passes on signals, and ends as
the fork does. If it is killed, the fork is too. So whoever started it can treat it as the program.
"""

import _signal as signals  # the public modules take longer to import than all of this
import _socket as sockets
import marshal
import os
import sys

ADDRESS = "WARM_PYTHON"
FLAGS = ("-u", "-B", "-P")
PASSED_ON = (signals.SIGHUP, signals.SIGINT, signals.SIGQUIT, signals.SIGTERM, signals.SIGUSR1)


def program():
    """How to run this process's program, such as ("-m", "atoll"). None if a fork wouldn't do."""
    words = [word for word in sys.orig_argv[1 : -len(sys.argv) + 1 or None] if word not in FLAGS]
    # `atoll run` only wants the same hashes at all sites, and all forks have the server's.
    has_own_hashes = os.environ.get("PYTHONHASHSEED") not in (None, os.environ.get("ATOLL_SEED"))
    if has_own_hashes or sys.warnoptions:
        return None
    if len(words) == 2 and words[0] in ("-m", "-c"):
        return tuple(words)
    return ("", words[0]) if len(words) == 1 and words[0][0] != "-" else None


def inherited_files():
    numbers = []
    for name in os.listdir("/proc/self/fd"):
        try:
            if os.get_inheritable(int(name)):
                numbers.append(int(name))
        except OSError:  # that of the listing itself
            continue
    return numbers


def stand_in(address, how):
    server = sockets.socket(sockets.AF_UNIX, sockets.SOCK_SEQPACKET)
    if server.connect_ex(f"\0{address}"):
        server.close()
        return  # this process has a network of its own, which the fork would escape from
    numbers, (lifeline, _held) = inherited_files(), os.pipe()
    ignored = [number for number in PASSED_ON if signals.getsignal(number) == signals.SIG_IGN]
    request = {
        "how": how,
        "argv": sys.argv,
        "orig_argv": sys.orig_argv,
        "path": sys.path,
        "is_safe_path": sys.flags.safe_path,
        "environment": dict(os.environ),
        "folder": os.getcwd(),
        "umask": os.umask(0),
        "ignored": ignored,
        "numbers": numbers,
    }
    files = b"".join(number.to_bytes(4, sys.byteorder) for number in (*numbers, lifeline))
    signals.pthread_sigmask(signals.SIG_BLOCK, PASSED_ON)  # until we know where to pass them
    server.sendmsg([marshal.dumps(request)], [(sockets.SOL_SOCKET, sockets.SCM_RIGHTS, files)])
    pid = int(server.recv(100))
    with open("/proc/self/comm", "w") as name:
        name.write(f"warm:{pid}")
    for number in (*numbers, lifeline):
        os.close(number)
    for number in PASSED_ON:
        signals.signal(number, lambda number, _: pass_on(pid, number))
    signals.pthread_sigmask(signals.SIG_UNBLOCK, PASSED_ON)
    code = int(receive(server) or -signals.SIGKILL)
    if code < 0:
        if code != -signals.SIGKILL:
            signals.signal(-code, signals.SIG_DFL)
        os.kill(os.getpid(), -code)
    os._exit(code)


def receive(server):
    """Wake up now and then, or a signal that comes just before the call would never be handled."""
    server.settimeout(0.5)
    while True:
        try:
            return server.recv(100)
        except TimeoutError:
            continue


def pass_on(pid, number):
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        return


def run_the_next_one():
    """Run the `sitecustomize` that this one hides."""
    from importlib.machinery import PathFinder

    later = sys.path[sys.path.index(os.path.dirname(__file__)) + 1 :]
    spec = PathFinder.find_spec(__name__, later)
    if spec is not None:
        spec.loader.exec_module(type(sys)(__name__))


if __name__ == "sitecustomize":
    address = os.environ.get(ADDRESS, "")
    is_same_python = address.endswith(sys.prefix[-60:])
    if is_same_python and not hasattr(sys, "is_warm") and program():
        stand_in(address, program())
    run_the_next_one()
