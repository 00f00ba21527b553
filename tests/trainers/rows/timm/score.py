"""Scores a checkpoint of timm, or an export."""

import scoring
import timm


def losses_of(path):
    if path is not None and scoring.is_export(path):
        path /= "model.safetensors"
    model = timm.create_model("test_resnet", num_classes=10, checkpoint_path=path).eval()
    config = timm.data.resolve_data_config({"img_size": 32}, model=model)
    return scoring.digit_losses(model, timm.data.create_transform(**config))


scoring.main(losses_of)
