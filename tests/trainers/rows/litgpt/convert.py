"""Converts the tiny Llama. litgpt only converts models that are on its list."""

from pathlib import Path

from litgpt.config import name_to_config
from litgpt.scripts.convert_hf_checkpoint import convert_hf_checkpoint

sizes = {"n_embd": 64, "intermediate_size": 128, "n_layer": 2, "n_head": 4, "block_size": 256}
name_to_config["tiny"] = name_to_config["Llama-2-7b-hf"] | sizes | {"vocab_size": 1024}
convert_hf_checkpoint(Path("llama"), model_name="tiny")
