"""Tries a merge rule of your own beside Atoll's, the paper's and data-parallel training.

    python examples/simulate.py    # writes simulate.png; needs matplotlib

Four sites train the small language model of `decoupled_diloco.py`. One of them is half as fast, and
one is killed for a while. This takes about two minutes on a CPU.
"""

from pydoc_data.topics import topics

import torch
from decoupled_diloco import LanguageModel
from matplotlib.figure import Figure

import atoll

text = " ".join("".join(topics.values()).split()).encode("ascii", "ignore")
samples = torch.tensor(list(text)).unfold(0, 33, 32)
task = atoll.Task(
    model=LanguageModel,
    optimizer=lambda model: torch.optim.AdamW(model.parameters(), 1e-2, fused=True),
    data=samples[:-500],
    loss=lambda model, batch: model(batch),
    score=lambda model: model(samples[-500:]),
    steps=400,
    batch_size=32,
    schedule=lambda progress: min(20 * progress, 1.0, 5 * (1 - progress)),
)
sites = [
    atoll.SimulatedSite(),
    atoll.SimulatedSite(),
    atoll.SimulatedSite(step_s=16),
    atoll.SimulatedSite(failures=[atoll.Failure("killed", at_s=300, for_s=200)]),
]


def median(pseudo_gradients, weights, _name):
    """For each value, the median of the sites."""
    return weights.sum() * pseudo_gradients.quantile(0.5, dim=0)


default = atoll.simulate(task, sites)
curves = {
    "data-parallel": default.data_parallel,
    "Atoll's default": default.curve,
    "the paper's recipe": atoll.simulate(task, sites, settings={"recipe": "paper"}).curve,
    "the median": atoll.simulate(task, sites, merge=median).curve,
}

figure = Figure(figsize=(7, 4), layout="constrained")
axes = figure.subplots()
for label, curve in curves.items():
    print(f"{label:20} held-out loss {curve.score:.3f} after {curve.seconds[-1]:,.0f} s")
    axes.plot(curve.seconds[1:], curve.scores[1:], label=label)
axes.set(xlabel="simulated seconds", ylabel="held-out loss")
axes.legend()
figure.savefig("simulate.png", dpi=110)
print("the picture is in simulate.png")
