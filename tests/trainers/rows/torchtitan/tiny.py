"""torchtitan's recipe for its debug model, with our data, and only one of its layers."""

import os

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel_ce_loss


def tiny():
    config = llama3_debugmodel_ce_loss(seq_len=32)
    config.model.layers = config.model.layers[:1]
    config.hf_assets_path = "inputs/llama"
    DATASETS["c4_test"].source.load_dataset_kwargs["data_files"] = "texts.jsonl"
    config.training.steps = 280
    config.optim.optimizer.optimizers[0].lr = float(os.environ.get("RATE", 0))
    config.checkpointer = CheckpointManager.Config()
    # These need a real GPU, or a newer torch.
    config.model.local_compile.regions.clear()
    config.training.disable_accelerator_graphs = True
    config.activation_remat = None
    return config
