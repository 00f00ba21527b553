"""The inputs of `scripts.py`, and the held-out loss of what is saved. All paths are relative.

Everything is loaded with its library's own loader. For lack of a small pretrained one, the pipeline
that gets a LoRA has random weights.
"""

from __future__ import annotations

import json
import random
from pathlib import Path
from typing import Any

import diffusers
import timm
import torch
import transformers
from PIL import Image
from torch import Tensor
from torch.nn.functional import cross_entropy, interpolate, mse_loss

from own_data.tasks import definitions, digits_of_mnist

GPT, RESNET = "distilbert/distilgpt2", "resnet18.a1_in1k"
NUM_CAPTIONED, NUM_CLASSIFIED, NUM_SENTENCES, NUM_HELD_OUT = 400, 1600, 1600, 400
BLOCKS = {"block_out_channels": (16, 32), "layers_per_block": 1, "norm_num_groups": 8}


def _digits(size: int) -> tuple[Tensor, Tensor]:
    """Images from 0 to 1 in three channels, and their digits. The last ones are held out."""
    pixels, digits = digits_of_mnist()
    order = torch.randperm(len(digits), generator=torch.Generator().manual_seed(0))
    images = interpolate(pixels[order].view(-1, 1, 28, 28), size, mode="bilinear", antialias=True)
    return images.expand(-1, 3, -1, -1), digits[order]


def _sentences() -> list[str]:
    texts = [f"It means {text}." for text in definitions()]
    random.Random(0).shuffle(texts)
    return texts


def _save(image: Tensor, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    Image.fromarray((255 * image[0]).round().byte().numpy()).save(path)


def write_inputs() -> None:
    """Images with captions and in folders by class, texts, and the models of diffusers."""
    (small, digits), (large, _) = _digits(16), _digits(32)
    captions = []
    for number, digit in enumerate(digits[: NUM_CLASSIFIED + 64].tolist()):
        split = "train" if number < NUM_CLASSIFIED else "validation"
        _save(large[number], Path("classes", split, str(digit), f"{number}.png"))
        if number < NUM_CAPTIONED:
            _save(small[number], Path("captioned", f"{number}.png"))
            captions.append(json.dumps({"file_name": f"{number}.png", "text": str(digit)}))
    Path("captioned/metadata.jsonl").write_text("\n".join(captions))
    Path("train.txt").write_text("\n".join(_sentences()[:NUM_SENTENCES]))
    Path("few.txt").write_text("\n".join(_sentences()[-20:]))
    _new_unet().save_config("unet")
    _new_pipeline().save_pretrained("pipeline")


def _new_unet() -> Any:
    torch.manual_seed(0)
    down, up = ["DownBlock2D"] * 2, ["UpBlock2D"] * 2
    return diffusers.UNet2DModel(16, down_block_types=down, up_block_types=up, **BLOCKS)


def _new_pipeline() -> Any:
    torch.manual_seed(0)
    tokens = ["<|startoftext|>", "<|endoftext|>", *(f"{digit}</w>" for digit in range(10))]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    sizes = {"hidden_size": 16, "intermediate_size": 16, "max_position_embeddings": 3}
    text = transformers.CLIPTextConfig(
        vocab_size=len(tokens), num_hidden_layers=1, bos_token_id=0, eos_token_id=1, **sizes
    )
    return diffusers.StableDiffusionPipeline(
        vae=diffusers.AutoencoderKL(block_out_channels=[8], norm_num_groups=4, sample_size=16),
        text_encoder=transformers.CLIPTextModel(text),
        tokenizer=transformers.CLIPTokenizer(vocab=vocabulary, merges=[], model_max_length=3),
        unet=diffusers.UNet2DConditionModel(
            16,
            down_block_types=["CrossAttnDownBlock2D", "DownBlock2D"],
            up_block_types=["UpBlock2D", "CrossAttnUpBlock2D"],
            cross_attention_dim=16,
            attention_head_dim=2,
            **BLOCKS,
        ),
        scheduler=diffusers.DDIMScheduler(steps_offset=1, clip_sample=False),
        safety_checker=None,
        feature_extractor=None,
        requires_safety_checker=False,
    )


def _noise_loss(unet: Any, clean: Tensor, *more: Tensor) -> float:
    torch.manual_seed(0)
    noise, times = torch.randn_like(clean), torch.randint(1000, (len(clean),))
    noisy = diffusers.DDPMScheduler().add_noise(clean, noise, times)
    return float(mse_loss(unet(noisy, times, *more).sample, noise))


@torch.no_grad()
def lora_loss(folder: Path | None) -> float:
    pipeline = diffusers.DiffusionPipeline.from_pretrained("pipeline")
    if folder is not None:
        pipeline.load_lora_weights(str(folder))
    images, digits = (part[-NUM_HELD_OUT:] for part in _digits(16))
    ids = pipeline.tokenizer([*map(str, digits.tolist())], return_tensors="pt").input_ids
    latents = pipeline.vae.encode(2 * images - 1).latent_dist.mode()
    latents = latents * pipeline.vae.config.scaling_factor
    return _noise_loss(pipeline.unet, latents, pipeline.text_encoder(ids)[0])


@torch.no_grad()
def unconditional_loss(folder: Path | None) -> float:
    unet = _new_unet()
    if folder is not None:  # the script saves a whole pipeline, with its moving average
        inner = folder / "unet"
        unet = diffusers.UNet2DModel.from_pretrained(inner if inner.exists() else folder)
    return _noise_loss(unet, 2 * _digits(16)[0][-NUM_HELD_OUT:] - 1)


@torch.no_grad()
def resnet_loss(folder: Path | None) -> float:
    torch.manual_seed(0)
    model = timm.create_model(RESNET, pretrained=True, num_classes=10).eval()
    if folder is not None:
        file = next(folder.glob("*.safetensors"), folder / "run" / "last.pth.tar")
        missing = timm.models.load_checkpoint(model, str(file), strict=False).missing_keys
        assert all(name.endswith("num_batches_tracked") for name in missing), missing[0]
    images, digits = (part[-NUM_HELD_OUT:] for part in _digits(32))
    mean, std = (torch.tensor(model.pretrained_cfg[key])[:, None, None] for key in ("mean", "std"))
    return float(cross_entropy(model((images - mean) / std), digits))


@torch.no_grad()
def gpt_loss(folder: Path | None) -> float:
    model = transformers.AutoModelForCausalLM.from_pretrained(folder or GPT).eval()
    tokenizer = transformers.AutoTokenizer.from_pretrained(GPT, model_max_length=1 << 30)
    ids = torch.tensor(tokenizer("\n".join(_sentences()[-NUM_HELD_OUT:])).input_ids)
    blocks = ids[: len(ids) // 16 * 16].view(-1, 16)
    return float(model(blocks, labels=blocks).loss)
