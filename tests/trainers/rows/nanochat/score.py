"""Scores a checkpoint of nanochat, or an export."""

import scoring
import torch
from nanochat.gpt import GPT, GPTConfig
from nanochat.tokenizer import get_tokenizer

SIZES = {"sequence_len": 32, "n_layer": 2, "n_head": 4, "n_kv_head": 4, "n_embd": 64}


def losses_of(path):
    tokenizer = get_tokenizer()
    model = GPT(GPTConfig(**SIZES, vocab_size=tokenizer.get_vocab_size(), window_pattern="L"))
    model.init_weights()
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        model.load_state_dict(torch.load(path))
    texts = ["{instruction}:\n{output}".format(**row) for row in scoring.held_out_texts()]
    rows = [torch.tensor([row[:33]]) for row in tokenizer.encode(texts, prepend="<|bos|>")]
    return torch.stack([model(row[:, :-1], row[:, 1:]) for row in rows])


scoring.main(losses_of)
