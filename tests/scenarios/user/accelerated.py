"""A loop with accelerate that knows nothing of Atoll. It has epochs, a schedule and last lines."""

import argparse
from pathlib import Path

import torch
from accelerate import Accelerator
from blobs import Classifier, examples
from safetensors.torch import save_file
from torch.utils.data import DataLoader, TensorDataset

NUM_EPOCHS, ACCUMULATION = 6, 2

parser = argparse.ArgumentParser()
parser.add_argument("--output_dir", type=Path)
args = parser.parse_args()

accelerator = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION)
model = Classifier()
loader = DataLoader(TensorDataset(*examples(4096, "all", 1)), 32, shuffle=True)
optimizer = torch.optim.AdamW(model.parameters())
num_steps = NUM_EPOCHS * len(loader) // ACCUMULATION
schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 3e-3, total_steps=num_steps)
model, optimizer, loader, schedule = accelerator.prepare(model, optimizer, loader, schedule)
num_rows = 0
for _ in range(NUM_EPOCHS):
    for rows, classes in loader:
        with accelerator.accumulate(model):
            accelerator.backward(torch.nn.functional.cross_entropy(model(rows), classes))
            optimizer.step()
            schedule.step()
            optimizer.zero_grad()
        num_rows += len(rows)

assert schedule.get_last_lr()[0] < 1e-6, "its schedule has got to its end"
assert num_rows < 0.95 * NUM_EPOCHS * 4096, "the other site has done a part of the work"
args.output_dir.mkdir(parents=True, exist_ok=True)
save_file(accelerator.get_state_dict(model), args.output_dir / "model.safetensors")
