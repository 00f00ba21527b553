"""Two processes on machines of their own, which meet, lose their cable, and then hang.

Start it in a new network namespace. As on Debian, the first machine knows itself as 127.0.1.1.
"""

from __future__ import annotations

import ctypes
import os
import subprocess
import sys
import threading

import torch.distributed as dist

from atoll.learner.distributed import lifeline
from atoll.learner.distributed.ranks import Ranks

CLONE_NEWNET = 0x40000000


def ip(*lines: str) -> None:
    for line in lines:
        subprocess.run(["ip", *line.split()], check=True)


def become_two_machines() -> int:
    """Fork. Returns the rank."""
    read_end, write_end = os.pipe()
    first = os.getpid()
    rank = int(os.fork() == 0)
    if rank == 1:
        assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
        ip(f"link add name lan type veth peer name lan netns {first}")
    os.close(write_end)
    os.read(read_end, 1)  # until both have closed it
    ip("link set lo up", f"address add 10.77.0.{rank + 1}/24 dev lan", "link set lan up")
    return rank


def main() -> None:
    if "impatient" in sys.argv:
        lifeline.KEEPALIVE, lifeline.GRACE_S = dict.fromkeys(lifeline.KEEPALIVE, 1), 0.1
    rank = become_two_machines()
    os.environ["GLOO_SOCKET_IFNAME"] = "lan"  # NCCL would find that by itself
    first_node = ("127.0.1.1", "10.77.0.1")[rank]
    dist.init_process_group("gloo", f"tcp://{first_node}:29500", rank=rank, world_size=2)
    del os.environ["GLOO_SOCKET_IFNAME"]

    ranks = Ranks(join_s=30.0)
    lifeline.Lifeline(ranks).start()
    print(f"{rank} has met {ranks.exchange(ranks.address)}", flush=True)
    if rank == 1:
        ip("link set lan down")
    threading.Event().wait()


if __name__ == "__main__":
    main()
