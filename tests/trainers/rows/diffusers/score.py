"""Scores how well the pipeline finds the noise in held-out pictures of its subject."""

import diffusers
import scoring
import torch
from PIL import Image


def losses_of(path):
    pipeline = diffusers.DiffusionPipeline.from_pretrained("inputs/pipeline")
    if path is not None:
        pipeline.load_lora_weights(str(path), weight_name="pytorch_lora_weights.safetensors")
    pictures = [Image.open(file) for file in sorted(scoring.INPUTS.glob("digits/val/3/*"))] * 10
    pixels = pipeline.image_processor.preprocess(pictures, 16, 16)
    clean = pipeline.vae.encode(pixels).latent_dist.mean * pipeline.vae.config.scaling_factor
    prompts, _ = pipeline.encode_prompt("three", "cpu", len(pictures), False)
    torch.manual_seed(0)
    noise, times = torch.randn_like(clean), torch.randint(1000, (len(pictures),))
    found = pipeline.unet(pipeline.scheduler.add_noise(clean, noise, times), times, prompts).sample
    return (found - noise).square().mean((1, 2, 3))


scoring.main(losses_of)
