"""Makes the tiny models and the data that all rows use. Only MiniLM is downloaded.

The texts are the first lines of torch's docstrings, each with its function's name. Every name
begins with a number, such as `#10042`, by which the suite recognises the row in a model's input.
The pictures are digits in random colours and positions.
"""

from __future__ import annotations

import ast
import json
import pickle
import random
import re
import string
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import diffusers
import numpy as np
import tokenizers
import torch
import transformers
from PIL import Image, ImageDraw, ImageFont

FIRST_NUMBER, NUM_TEXTS, NUM_HELD_OUT = 10_000, 8000, 400
NUM_PICTURES = 4000
VOCABULARY, CONTEXT = 1024, 256
MINILM = "sentence-transformers/all-MiniLM-L6-v2"
CHAT = (
    "{% for message in messages %}{{ message.content }}"
    "{{ ':\n' if message.role == 'user' else eos_token }}{% endfor %}"
)


def make(folder: Path) -> None:
    torch.manual_seed(0)
    transformers.logging.set_verbosity_error()
    texts = _described_functions()
    train, held_out = texts[:NUM_TEXTS], texts[-NUM_HELD_OUT:]
    _write_lines(folder / "train.jsonl", train)
    _write_lines(folder / "held_out.jsonl", held_out)
    tokenizer = _save_llama(folder / "llama")
    _save_tokens(folder / "tokens", tokenizer, {"train": train, "val": held_out})
    _save_minilm(folder / "minilm")
    _save_digits(folder / "digits/train", NUM_PICTURES, seed=1)
    _save_digits(folder / "digits/val", NUM_HELD_OUT, seed=2)
    _save_pipeline(folder / "pipeline")


def _sources_of(package: str) -> Iterator[str]:
    folder = Path(str(metadata.distribution(package).locate_file(package)))
    for path in sorted(folder.rglob("*.py")):
        if "tests" not in path.parts[-3:]:
            yield path.read_text(encoding="utf-8")


def _described_functions() -> list[dict[str, str]]:
    """In Alpaca's format, which most trainers read. No description appears twice."""
    names = {}
    for source in _sources_of("torch"):
        for name, text in re.findall(
            r'(?:def|class) (\w+)[^"]{0,400}?:\s+r?"""\s*([^\n"]+)', source
        ):
            if re.fullmatch(r"[A-Z][\w ,.'()-]{20,100}", text, re.ASCII):
                names.setdefault(text, name.replace("_", " ").strip())
    pairs = list(names.items())
    assert len(pairs) >= NUM_TEXTS + NUM_HELD_OUT, len(pairs)
    random.Random(0).shuffle(pairs)
    return [
        {"instruction": f"#{number} {name}", "input": "", "output": text}
        for number, (text, name) in enumerate(pairs, FIRST_NUMBER)
    ]


def _write_lines(path: Path, rows: list[dict[str, str]]) -> None:
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def _save_llama(folder: Path) -> tokenizers.Tokenizer:
    """A Llama of width 64, briefly pre-trained on the docstrings of two other libraries."""
    documented = (ast.FunctionDef, ast.ClassDef)
    texts = [
        " ".join(text.split("\n\n")[0].split())
        for source in (*_sources_of("networkx"), *_sources_of("sympy"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, documented) and (text := ast.get_docstring(node))
    ]
    random.Random(0).shuffle(texts)
    bpe = tokenizers.ByteLevelBPETokenizer()
    special = {"pad_token": "<pad>", "bos_token": "<s>", "eos_token": "</s>"}
    bpe.train_from_iterator(texts, VOCABULARY, 2, False, list(special.values()))
    tokenizer = tokenizers.Tokenizer.from_str(bpe.to_str())
    for_transformers = transformers.PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, chat_template=CHAT, **special
    )
    for_transformers.save_pretrained(folder)

    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(
        vocab_size=VOCABULARY,
        num_attention_heads=4,
        max_position_embeddings=CONTEXT,
        rms_norm_eps=1e-5,
        **sizes,
    )
    model = transformers.LlamaForCausalLM(config)
    tokens = torch.tensor(tokenizer.encode("</s>".join(texts)).ids)
    optimizer, num_steps = torch.optim.AdamW(model.parameters()), 800
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 1e-2, num_steps, pct_start=0.1)
    for _ in range(num_steps):
        batch = tokens[torch.randint(len(tokens) - CONTEXT, (4, 1)) + torch.arange(CONTEXT)]
        model(batch, labels=batch).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
    model.bfloat16().save_pretrained(folder)  # as real checkpoints are
    return tokenizer


def _save_tokens(
    folder: Path, tokenizer: tokenizers.Tokenizer, splits: dict[str, list[dict[str, str]]]
) -> None:
    """The texts in nanoGPT's format."""
    folder.mkdir()
    for name, rows in splits.items():
        text = "".join(f"{row['instruction']}:\n{row['output']}</s>" for row in rows)
        np.array(tokenizer.encode(text).ids, np.uint16).tofile(folder / f"{name}.bin")
    (folder / "meta.pkl").write_bytes(pickle.dumps({"vocab_size": VOCABULARY}))


def _save_minilm(folder: Path) -> None:
    """The first layer of a pretrained encoder, with its 4,000 commonest tokens."""
    model = transformers.AutoModel.from_pretrained(MINILM, num_hidden_layers=1)
    model.resize_token_embeddings(4000)
    model.save_pretrained(folder)
    numbers = transformers.AutoTokenizer.from_pretrained(MINILM).get_vocab()
    kept = [token for token, number in numbers.items() if number < 4000]
    vocabulary = {token: numbers[token] for token in kept}
    # Without these, a word that isn't among them would be unknown. They replace unused tokens.
    for unused, letter in enumerate(string.ascii_lowercase + string.digits):
        if f"##{letter}" not in vocabulary:
            vocabulary[f"##{letter}"] = vocabulary.pop(f"[unused{unused}]")
    transformers.BertTokenizer(vocab=vocabulary, model_max_length=48).save_pretrained(folder)


def _save_digits(folder: Path, count: int, seed: int) -> None:
    """A folder for each digit, as in ImageNet."""
    dice = random.Random(seed)
    for number in range(count):
        digit = str(number % 10)
        dark, light = ([dice.randrange(low, low + 100) for _ in "RGB"] for low in (0, 155))
        picture = Image.new("RGB", (32, 32), tuple(dark))
        font = ImageFont.load_default(dice.randint(22, 32))
        centre = dice.randint(12, 20), dice.randint(13, 19)
        ImageDraw.Draw(picture).text(centre, digit, tuple(light), font, "mm", stroke_width=0.5)
        (folder / digit).mkdir(parents=True, exist_ok=True)
        turned = picture.rotate(dice.uniform(-20, 20), Image.BILINEAR, fillcolor=tuple(dark))
        turned.save(folder / digit / f"{number}.png")


def _save_pipeline(folder: Path) -> None:
    """Stable Diffusion with random weights, for lack of a small pretrained one."""
    words = ["<|startoftext|>", "<|endoftext|>", *string.ascii_lowercase]
    words += [f"{letter}</w>" for letter in string.ascii_lowercase]
    vocabulary = {word: number for number, word in enumerate(words)}
    tokenizer = transformers.CLIPTokenizer(vocab=vocabulary, merges=[], model_max_length=16)
    text_config = transformers.CLIPTextConfig(
        vocab_size=len(words),
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        bos_token_id=0,
        eos_token_id=1,
    )
    vae = diffusers.AutoencoderKL(
        down_block_types=("DownEncoderBlock2D",) * 2,
        up_block_types=("UpDecoderBlock2D",) * 2,
        block_out_channels=(8, 8),
        norm_num_groups=4,
    )
    unet = diffusers.UNet2DConditionModel(
        sample_size=8,
        down_block_types=("CrossAttnDownBlock2D", "DownBlock2D"),
        up_block_types=("UpBlock2D", "CrossAttnUpBlock2D"),
        block_out_channels=(16, 32),
        layers_per_block=1,
        norm_num_groups=8,
        cross_attention_dim=16,
        attention_head_dim=2,
    )
    scheduler = diffusers.DDIMScheduler(steps_offset=1, clip_sample=False)
    text_encoder = transformers.CLIPTextModel(text_config)
    parts = vae, text_encoder, tokenizer, unet, scheduler, None, None
    diffusers.StableDiffusionPipeline(*parts, requires_safety_checker=False).save_pretrained(folder)
