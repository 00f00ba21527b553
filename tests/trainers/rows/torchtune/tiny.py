"""The tiny Llama and its tokenizer, as components for torchtune's configs."""

import tokenizers
from torchtune.models.llama2 import lora_llama2

SIZES = {"embed_dim": 64, "intermediate_dim": 128, "num_layers": 2, "max_seq_len": 256}


def model(**lora):
    return lora_llama2(vocab_size=1024, num_heads=4, num_kv_heads=4, **SIZES, **lora)


class Tokenizer:
    pad_id, eos_id = 0, 2

    def __init__(self, **_):
        self._own = tokenizers.Tokenizer.from_file("inputs/llama/tokenizer.json")

    def __call__(self, sample, **_):
        tokens, mask = [], []
        for message in sample.pop("messages"):
            ids = self._own.encode(message.text_content).ids
            tokens += ids
            mask += [message.masked] * len(ids)
        return sample | {"tokens": [*tokens, self.eos_id], "mask": [*mask, False]}
