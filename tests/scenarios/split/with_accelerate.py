"""An ordinary loop with accelerate, which knows nothing of Atoll."""

from pathlib import Path

import torch
import transformers
from accelerate import Accelerator
from torch.utils.data import DataLoader

EPOCHS = 1

accelerator = Accelerator()
torch.manual_seed(0)
model = transformers.AutoModelForCausalLM.from_pretrained("model", attn_implementation="eager")
model = accelerator.prepare(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
windows = torch.tensor(list(Path("text.txt").read_bytes())).unfold(0, 32, 32)
optimizer, loader = accelerator.prepare(optimizer, DataLoader(windows, 16, shuffle=True))
for _ in range(EPOCHS):
    for batch in loader:
        accelerator.backward(model(batch, labels=batch).loss)
        optimizer.step()
        optimizer.zero_grad()
accelerator.end_training()
