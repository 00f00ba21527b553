"""Decoupled DiLoCo (arXiv 2604.21428) in plain torch. It doesn't import Atoll.

    python examples/decoupled_diloco.py           # the paper's recipe
    python examples/decoupled_diloco.py --atoll   # Atoll's defaults for a new model

Four learners train a small language model on Python's manual. One is half as fast, and one is away
for a while. Nobody waits for them. This file leaves out the network, the codecs and the log.
"""

import copy
import sys
from dataclasses import dataclass
from pydoc_data.topics import topics

import torch
from torch import nn
from torch.nn.functional import cross_entropy, normalize


@dataclass
class Recipe:
    """The defaults are the paper's."""

    P: int = 24  # the model is merged in this many fragments,
    H: int = 24  # each once in so many steps,
    tau: int = 2  # and a merge reaches the learners so many steps later
    rule: str = "rda"  # or "mean", or "lifted"
    lr: float = 0.7  # the outer optimizer. The paper doesn't give it, so this is DiLoCo's
    momentum: float = 0.9
    keeps_work: bool = False  # whether the steps since a learner has sent survive a merge


ATOLL = Recipe(P=8, rule="lifted", lr=1.0, momentum=0.5, keeps_work=True)


def fragments_of(model, P):
    """The names in each fragment: the largest tensor goes into the smallest fragment, and so on."""
    sizes = {name: tensor.numel() for name, tensor in model.named_parameters()}
    fragments = [[] for _ in range(P)]
    for name in sorted(sizes, key=sizes.get, reverse=True):
        min(fragments, key=lambda names: sum(map(sizes.get, names))).append(name)
    return fragments


class Learner:
    """Trains its own copy of the model. It never waits, and its optimizer's state stays here."""

    def __init__(self, model, optimizer_of, fragments, recipe):
        self.model, self.fragments, self.recipe = copy.deepcopy(model), fragments, recipe
        self.optimizer = optimizer_of(self.model)
        self.theta = {name: tensor.data for name, tensor in self.model.named_parameters()}
        self.base = copy.deepcopy(self.theta)  # the shared model, as it was last received
        self.counts = torch.zeros(len(fragments), 2)  # each fragment's unmerged steps and tokens
        self.sent = {}  # a fragment's values and counts when it was sent

    def step(self, loss, num_tokens):
        self.optimizer.zero_grad()
        loss.backward()
        self.optimizer.step()
        self.counts += torch.tensor([1, num_tokens])

    def send(self, p):
        """A fragment's pseudo-gradient, and its weight: tokens, times tokens per step."""
        values = {name: self.theta[name].clone() for name in self.fragments[p]}
        self.sent[p], (steps, tokens) = (values, self.counts[p].clone()), self.counts[p].tolist()
        return {name: self.base[name] - values[name] for name in values}, tokens * tokens / steps

    def receive(self, p, shared):
        """The paper overwrites the fragment. Atoll keeps on top what hasn't been merged."""
        merged_values, merged_counts = self.sent.pop(p, (self.base, 0))
        for name, values in shared.items():
            unmerged = self.theta[name] - merged_values[name]
            self.theta[name].copy_(values + unmerged * self.recipe.keeps_work)
        self.counts[p] = (self.counts[p] - merged_counts) * self.recipe.keeps_work
        self.base |= shared


class Syncer:
    """Owns the shared model, and an outer optimizer for each fragment."""

    def __init__(self, model, fragments, recipe):
        self.model, self.fragments, self.recipe = copy.deepcopy(model), fragments, recipe
        self.theta = dict(self.model.named_parameters())
        outer = {"lr": recipe.lr, "momentum": recipe.momentum, "nesterov": recipe.momentum > 0}
        self.outer = [torch.optim.SGD(map(self.theta.get, names), **outer) for names in fragments]

    def merge(self, p, sent):
        """Merge what some learners have sent, however few. Returns the fragment's new values."""
        weights = torch.tensor([weight for _, weight in sent])
        for name in self.fragments[p]:
            deltas = torch.stack([delta[name] for delta, _ in sent])
            rule = "mean" if "embed" in name and self.recipe.rule == "rda" else self.recipe.rule
            self.theta[name].grad = merged(deltas, weights / weights.sum(), rule)
        self.outer[p].step()
        return {name: self.theta[name].detach().clone() for name in self.fragments[p]}


def merged(deltas, weights, rule):
    """Pseudo-gradients are nearly orthogonal, so their mean is shorter than any of them."""
    flat, shape = deltas.flatten(1), deltas.shape[1:]
    mean, length = (weights @ flat).view(shape), weights @ flat.norm(dim=1)
    if rule == "rda":  # radial-directional averaging: the mean length, in the mean direction
        return length * normalize(weights @ normalize(flat), dim=0).view(shape)
    if rule == "lifted" and mean.dim() == 2:
        level = lifted(mean)
        return level * (length / level.norm()).clamp(max=1)
    return mean


def lifted(matrix):
    """Make all directions about as strong as the strong ones, with an SVD of only a quarter."""
    if len(matrix) > len(matrix.T):
        return lifted(matrix.T).T
    n, k = len(matrix), max(1, len(matrix) // 4)
    basis = torch.linalg.qr(matrix @ matrix[torch.arange(k) * n // k].T).Q
    U, strengths, V = torch.linalg.svd(basis.T @ matrix, full_matrices=False)
    rest = matrix - basis @ basis.T @ matrix
    typical = rest.norm() / (n - k) ** 0.5
    strengths = torch.cat([strengths, typical.expand(n - k)])
    return strengths.pow(3).sum() / strengths.square().sum() * (basis @ U @ V + rest / typical)


def train(model, optimizer_of, loss_of, recipe, num_ticks, is_stepping):
    """A tick is a step of the fastest learner. Yields the shared model after each."""
    fragments = fragments_of(model, recipe.P)
    learners = [Learner(model, optimizer_of, fragments, recipe) for _ in is_stepping]
    syncer, arriving = Syncer(model, fragments, recipe), {}
    due = {p * recipe.H // recipe.P: p for p in range(recipe.P)}  # spread over H steps
    for t in range(1, num_ticks + 1):
        for learner, steps_at in zip(learners, is_stepping, strict=True):
            if steps_at(t):
                learner.step(*loss_of(learner.model))
        if t in arriving:
            p, shared = arriving.pop(t)
            for learner in learners:
                learner.receive(p, shared)
        if t % recipe.H in due:
            p = due[t % recipe.H]
            sent = [learner.send(p) for learner in learners if learner.counts[p].any()]
            arriving[t + recipe.tau] = p, syncer.merge(p, sent)
        yield syncer.model


class LanguageModel(nn.Module):
    """A transformer with two layers. It returns its loss on samples of 33 bytes."""

    def __init__(self):
        super().__init__()
        self.embed, self.embed_position = nn.Embedding(128, 64), nn.Embedding(32, 64)
        layer = {"dropout": 0, "batch_first": True, "norm_first": True}
        self.layers = nn.ModuleList(nn.TransformerEncoderLayer(64, 2, 128, **layer) for _ in "ab")
        self.head = nn.Sequential(nn.LayerNorm(64), nn.Linear(64, 128))

    def forward(self, samples):
        x = self.embed(samples[:, :-1]) + self.embed_position.weight
        for layer in self.layers:
            x = layer(x, nn.Transformer.generate_square_subsequent_mask(32), is_causal=True)
        return cross_entropy(self.head(x).flatten(0, 1), samples[:, 1:].flatten())


if __name__ == "__main__":
    torch.manual_seed(0)
    text = " ".join("".join(topics.values()).split()).encode("ascii", "ignore")
    samples = torch.tensor(list(text)).unfold(0, 33, 32)
    held_out, samples = samples[-500:], samples[:-500]
    run = train(
        LanguageModel(),
        lambda model: torch.optim.AdamW(model.parameters(), 3e-3, fused=True),
        lambda model: (model(samples[torch.randint(len(samples), (8,))]), 8 * 32),
        ATOLL if "--atoll" in sys.argv else Recipe(),
        num_ticks=720,
        is_stepping=[lambda _: True] * 2 + [lambda t: t % 2, lambda t: not 200 < t < 400],
    )
    for t, shared in enumerate(run, 1):
        if t % 72 == 0:
            print(f"tick {t:3}: held-out loss {shared(held_out).item():.3f}")
