"""Trains nanoGPT at several sites: its own `train.py`, with the changes in docs/your-loop.md.

    git clone https://github.com/karpathy/nanoGPT
    (cd nanoGPT && python data/shakespeare_char/prepare.py)
    python studies/nanogpt.py nanoGPT --write

The configuration is the one for CPUs in nanoGPT's README: 0.8 million parameters, and 2,000 steps
with 12 windows. Each site does that. For comparison, one machine does as many steps, each with the
windows of all sites. Both are tried at several learning rates; nanoGPT's own is 0.001. The loss is
measured on the whole validation text.

`--model baby` trains nanoGPT's model for GPUs, with 10.6 million parameters. If you start this
again, it keeps the models that are finished.
"""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import load_file
from torch import Tensor

import atoll
from common import write_results

MODELS = {
    "small": {"n_layer": 4, "n_head": 4, "n_embd": 128},
    "baby": {"n_layer": 6, "n_head": 6, "n_embd": 384},
}
CONTEXT = 64
PACE = {"batch_size": 12, "block_size": CONTEXT, "dropout": 0.0, "eval_iters": 1}
ATTACH = "learner = atoll.attach(model, optimizer, invite=wandb_project, name=wandb_run_name)"
LINES = {
    "import numpy as np\n": "import numpy as np\nimport atoll\n",
    "# training loop\n": f"{ATTACH}\n",
    "lr = get_lr(iter_num)": "lr = get_lr(learner.progress * lr_decay_iters)",
}
"""The changes to `train.py`: each text on the left becomes the one on the right."""


def main() -> None:
    """Train, measure the losses, and print them."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument(
        "nanogpt", type=Path, help="a clone of nanoGPT, with shakespeare_char prepared"
    )
    parser.add_argument("--model", choices=MODELS, default="small")
    parser.add_argument("--sites", type=int, nargs="*", default=[1, 2, 4])
    parser.add_argument("--steps", type=int, default=2000, help="steps of each site")
    parser.add_argument("--rates", type=float, nargs="*", default=[0.001, 0.002, 0.004])
    parser.add_argument("--write", action="store_true", help="store the figures")
    options = parser.parse_args()
    home = options.nanogpt.resolve()
    sys.path.insert(0, str(home))
    losses: dict[str, dict[str, dict[str, float]]] = {}
    for sites in options.sites:
        row = losses[str(sites)] = {"one machine": {}, "sites": {}}
        for rate in options.rates:
            trial = Trial(home, options.model, sites, options.steps, rate)
            row["one machine"][f"{rate:g}"] = trial.judge(trial.together())
            if sites > 1:
                row["sites"][f"{rate:g}"] = trial.judge(trial.apart())
            print(f"{sites} x {options.steps} steps: {row}", flush=True)
    if options.write:
        figures = {"steps": options.steps, "validation_loss": losses}
        write_results("nanogpt", {options.model: figures})


@dataclass(frozen=True)
class Trial:
    """One setting, for both ways to train."""

    home: Path
    """nanoGPT's folder."""
    model: str
    sites: int
    steps: int
    rate: float

    def together(self) -> dict[str, Tensor]:
        """Train on one machine without Atoll, with the windows of all sites in each step."""
        out = self._folder("together")
        if not (out / "ckpt.pt").exists():
            steps = {"max_iters": self.steps, "eval_interval": self.steps}
            more = {"batch_size": self.sites * PACE["batch_size"], **steps}
            _finish(self._train("train.py", out, more))
        model: dict[str, Tensor] = torch.load(out / "ckpt.pt", weights_only=False)["model"]
        return model

    def apart(self) -> dict[str, Tensor]:
        """Train with a learner per site. Returns the merged model."""
        run, model = self._folder("run"), self._folder("model")
        if not model.exists():
            text = (self.home / "train.py").read_text(encoding="utf-8")
            for before, after in LINES.items():
                if text.count(before) != 1:
                    raise SystemExit(
                        f"{self.home}/train.py must contain {before!r} exactly once: use another "
                        "version"
                    )
                text = text.replace(before, after)
            (self.home / "train_atoll.py").write_text(text, encoding="utf-8")
            invite = atoll.begin(run, learners=self.sites, steps=self.sites * self.steps)
            whole = {"wandb_project": invite, "max_iters": 10**9, "eval_interval": 10**9}
            names = [f"site-{number}" for number in range(self.sites)]
            learners = [
                self._train("train_atoll.py", run / name, {**whole, "wandb_run_name": name})
                for name in names
            ]
            for each in learners:
                _finish(each)
            export = [sys.executable, "-m", "atoll", "export", str(run), "--out", str(model)]
            _finish(subprocess.Popen(export))
        return load_file(model / "model.safetensors")

    def judge(self, tensors: dict[str, Tensor]) -> float:
        """The loss over the whole validation text, in nats per character."""
        from model import GPT, GPTConfig  # type: ignore[import-not-found]  # nanoGPT's

        path = self.home / "data/shakespeare_char/val.bin"
        text = torch.from_numpy(np.fromfile(path, np.uint16)).long()
        sizes = {**MODELS[self.model], "block_size": CONTEXT, "dropout": 0.0}
        model = GPT(GPTConfig(**sizes, vocab_size=65, bias=False))
        missing, unexpected = model.load_state_dict(tensors, strict=False)
        assert not unexpected and set(missing) <= {"lm_head.weight"}, "tied to the embedding"
        num = (len(text) - 1) // CONTEXT
        inputs, targets = (
            text[shift : shift + num * CONTEXT].view(num, CONTEXT) for shift in (0, 1)
        )
        model.eval()
        with torch.no_grad():
            losses = [
                float(model(x[None], y[None])[1]) for x, y in zip(inputs, targets, strict=True)
            ]
        return round(sum(losses) / num, 4)

    def _folder(self, what: str) -> Path:
        return self.home / f"{what}-{self.model}-{self.sites}-{self.steps}-{self.rate:g}"

    def _train(self, script: str, out: Path, more: Mapping[str, object]) -> subprocess.Popen[bytes]:
        rates = {"learning_rate": self.rate, "min_lr": self.rate / 10, "lr_decay_iters": self.steps}
        options = {**MODELS[self.model], **PACE, **rates, "out_dir": out, **more}
        words = [f"--{name}={value}" for name, value in options.items()]
        command = [sys.executable, script, "config/train_shakespeare_char.py", "--device=cpu"]
        return subprocess.Popen([*command, "--compile=False", *words], cwd=self.home)


def _finish(process: subprocess.Popen[bytes]) -> None:
    if process.wait():
        raise SystemExit(f"{process.args!r} ended with exit code {process.returncode}")


if __name__ == "__main__":
    main()
