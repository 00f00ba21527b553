"""Scores how well a held-out picture picks the caption with its digit."""

import open_clip
import scoring
import torch


def losses_of(path):
    model, _, transform = open_clip.create_model_and_transforms("local-dir:tiny")
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        model.load_state_dict(torch.load(path, weights_only=False)["state_dict"])
    captions = open_clip.get_tokenizer("local-dir:tiny")([f"#12345 is {n}" for n in range(10)])
    texts = model.eval().encode_text(captions, normalize=True) * model.logit_scale.exp()
    return scoring.digit_losses(
        lambda x: model.encode_image(x, normalize=True) @ texts.T, transform
    )


scoring.main(losses_of)
