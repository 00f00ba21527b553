"""Scores how well a held-out picture picks the caption with its digit."""

import open_clip
import scoring
import torch


def embedding_of(digit, model):
    """The mean over held-out captions. With a single one, its number would sway the score."""
    files = scoring.INPUTS.glob(f"digits/val/{digit}/*.png")
    captions = [f"#{10_000 + int(file.stem)} is {digit}" for file in files]
    tokens = open_clip.get_tokenizer("local-dir:tiny")(captions)
    return model.encode_text(tokens, normalize=True).mean(0)


def losses_of(path):
    model, _, transform = open_clip.create_model_and_transforms("local-dir:tiny")
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        model.load_state_dict(torch.load(path, weights_only=False)["state_dict"])
    texts = torch.stack([embedding_of(digit, model.eval()) for digit in range(10)])
    texts = torch.nn.functional.normalize(texts) * model.logit_scale.exp()
    return scoring.digit_losses(
        lambda x: model.encode_image(x, normalize=True) @ texts.T, transform
    )


scoring.main(losses_of)
