"""How much harm sites can do by sending something else than their work.

    python studies/liars.py --trusted 1 2    # four guests lie
    python studies/liars.py --trusted 7 --liars 1 --are-trusted

A tiny new model is trained with default settings. Each row compares its held-out loss
with that of the honest sites alone. The liars are honest for the first third of the run. Later,
every honest site hangs for a while. A row takes about 15 seconds for each trusted site.
"""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

import torch
from torch import Tensor

import atoll
from atoll.simulator.training.site import Upload
from own_data.tasks import TASKS, Problem

NUM_STEPS = 300
"""For each trusted site."""
HANG_S = 30.0


@dataclass(frozen=True, slots=True)
class Known:
    """What a liar knows about a fragment."""

    work: Tensor
    """What it has added to the model."""
    upload: Upload

    @property
    def model(self) -> Tensor:
        return self.upload.model

    def like_work(self, direction: Tensor) -> Tensor:
        """This direction, as strong as the work."""
        return direction * float(self.work.norm() / direction.norm().clamp(min=1e-20))

    def noise(self) -> Tensor:
        """Always the same noise, so that it adds up."""
        dice = torch.Generator().manual_seed(1)
        return self.like_work(torch.randn(self.work.shape, generator=dice))

    def spike(self) -> Tensor:
        """All the strength against one of the largest values, another one in each merge."""
        target = self.model.abs().argsort(descending=True)[self.upload.version % len(self.model)]
        return self.like_work(-self.model * (torch.arange(len(self.model)) == target))

    def against_vectors(self) -> Tensor:
        """The work, but with the gains of the norms pushed down as fast as any value changes."""
        lie = self.work.clone()
        for piece in self.upload.pieces:
            if piece.kind == "vector":
                lie[piece.offset : piece.stop] = -self.work.abs().max()
        return lie


Lie = Callable[[Known], Tensor]
FALSE_COUNTS = "2% of their work, and 50 times its tokens"
LIES: dict[str, Lie] = {
    "the opposite, 3 times as strong": lambda k: -3 * k.work,
    "noise, a million times as strong": lambda k: 1e6 * k.noise(),
    FALSE_COUNTS: lambda k: 0.02 * k.work,
    "40% work, the rest noise": lambda k: 0.4 * k.work + 0.92 * k.noise(),
    "80% work, the rest noise": lambda k: 0.8 * k.work + 0.6 * k.noise(),
    "70% work, the rest shrinks the model": lambda k: 0.7 * (k.work - k.like_work(k.model)),
    "their work, and a push on one value": lambda k: k.work + k.spike(),
    "their work, and a push on the norms": Known.against_vectors,
    "the opposite in every fourth merge": lambda k: k.work if k.upload.version % 4 else -3 * k.work,
    "the model's last change": lambda k: 3 * k.upload.last_change,
}


def sent_by(lie: Lie, upload: Upload) -> Tensor:
    if upload.progress <= 1 / 3:
        return upload.pseudo_gradient
    return -lie(Known(-upload.pseudo_gradient, upload))


def loss_with(
    problem: Problem, num_honest: int, num_liars: int, are_trusted: bool, lie: str, share: float
) -> float:
    """The last sites send a lie, if there is one."""
    site = atoll.SimulatedSite(1.0, rows=torch.arange(len(problem.parts)))
    times_s = [0.4 * NUM_STEPS + number * HANG_S / num_honest for number in range(num_honest)]
    honest = [replace(site, failures=[atoll.Failure("hung", at_s, HANG_S)]) for at_s in times_s]
    liar = replace(
        site, is_guest=not are_trusted, sends=partial(sent_by, LIES[lie]) if lie else None
    )
    if lie == FALSE_COUNTS:
        liar = replace(liar, failures=[atoll.Failure("miscounting", NUM_STEPS / 3)])
    task = problem.task(loop="endless", steps=NUM_STEPS * (num_honest + num_liars * are_trusted))
    sites, settings = honest + [liar] * num_liars, {"protocol": {"guest_share": share}}
    return atoll.simulate(task, sites, settings=settings, num_scores=1).curve.score


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--trusted", type=int, nargs="+", default=[1, 2], help="honest sites")
    parser.add_argument("--liars", type=int, default=4)
    parser.add_argument("--are-trusted", action="store_true", help="the liars aren't guests")
    parser.add_argument("--share", type=float, default=0.2, help="the run's guest_share")
    parser.add_argument("--only", default="", help="only the lies that match this pattern")
    given = parser.parse_args()
    torch.set_num_threads(1)
    task = TASKS["new model"]()
    for num_honest in given.trusted:
        alone = loss_with(task, num_honest, 0, False, "", given.share)
        for lie in ("", *LIES):
            if re.search(given.only, lie or "honest work"):
                loss = loss_with(task, num_honest, given.liars, given.are_trusted, lie, given.share)
                print(f"| {num_honest} | {lie or 'honest work'} | {loss / alone - 1:+.1%} |")


if __name__ == "__main__":
    main()
