"""torchtitan's recipe for its debug model, with our data, and only one of its layers.

$MODEL chooses another model. The functions after `tiny` split it in other ways than with FSDP2, and
have the same number of tokens in a step.
"""

import os

from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.text_datasets import DATASETS
from torchtitan.config.parallelism import ParallelismConfig
from torchtitan.models.qwen3 import flavors
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel
from torchtitan_recipes.tests.models.qwen3 import qwen3_moe_debug

# The recipe's 64 experts would take a CPU hours.
FEW_EXPERTS = {"n_heads": 2, "n_kv_heads": 2, "moe_hidden_dim": 64, "num_experts": 4, "top_k": 2}
build_layers = flavors._build_qwen3_moe_layers
flavors._build_qwen3_moe_layers = lambda **options: build_layers(**options | FEW_EXPERTS)


def tiny(**degrees):
    parallelism, model = ParallelismConfig(**degrees), os.environ.get("MODEL")
    recipe = qwen3_moe_debug if model == "experts" else llama3_debugmodel
    config = recipe(seq_len=32, parallelism=parallelism)
    config.loss = config.loss.loss_fn  # as in `llama3_debugmodel_ce_loss`
    config.model.layers = config.model.layers[: 2 if model == "two_layers" else 1]
    config.hf_assets_path = "inputs/llama"
    DATASETS["c4_test"].source.load_dataset_kwargs["data_files"] = "texts.jsonl"
    config.training.steps = int(os.environ.get("STEPS", 280))
    config.optim.optimizer.optimizers[0].lr = float(os.environ.get("RATE", 0))
    config.checkpointer = CheckpointManager.Config()
    # These need a real GPU, or a newer torch.
    config.model.local_compile.regions.clear()
    config.training.disable_accelerator_graphs = True
    config.activation_remat = None
    return config


def pipeline():
    return tiny(
        pipeline_parallel_degree=2, num_pp_microbatches=2, pipeline_parallel_schedule="1F1B"
    )


def tensor_parallel():
    config = tiny(tensor_parallel_degree=2)
    config.training.num_tokens_per_train_step = (
        2 * config.training.num_tokens_per_microbatch_per_dp_rank
    )
    return config


def expert_parallel():
    return tiny(expert_parallel_degree=2)
