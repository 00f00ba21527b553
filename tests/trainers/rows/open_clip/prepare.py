"""Writes the digits as eight shards, and a tiny model's config. Each caption has a number."""

import json
import random
import shutil
from pathlib import Path

import webdataset

files = sorted(Path("inputs/digits/train").glob("*/*.png"))
random.Random(0).shuffle(files)
Path("shards").mkdir()
for shard in range(8):
    with webdataset.TarWriter(f"shards/{shard}.tar") as tar:
        for file in files[shard::8]:
            caption = f"#{10_000 + int(file.stem)} is {file.parent.name}"
            tar.write({"__key__": file.stem, "png": file.read_bytes(), "txt": caption})

shutil.copytree("inputs/llama", "tiny", ignore=shutil.ignore_patterns("*.safetensors"))
vision = {"image_size": 32, "patch_size": 8, "width": 64, "head_width": 16, "layers": 2}
text = {"context_length": 12, "vocab_size": 1024, "width": 32, "heads": 2, "layers": 1}
text |= {"hf_tokenizer_name": "tiny", "pool_type": "last"}
config = {"model_cfg": {"embed_dim": 32, "vision_cfg": vision, "text_cfg": text}}
Path("tiny/open_clip_config.json").write_text(json.dumps(config))
