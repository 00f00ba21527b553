"""Scores a checkpoint of ultralytics, or an export."""

import scoring
from ultralytics import YOLO
from ultralytics.data.augment import classify_transforms


def losses_of(path):
    is_checkpoint = path is not None and not scoring.is_export(path)
    model = YOLO(path if is_checkpoint else "tiny-cls.yaml").model.float().eval()
    if path is not None and not is_checkpoint:
        scoring.load_export(model, path)
    return scoring.digit_losses(lambda pictures: model(pictures)[1], classify_transforms(32))


scoring.main(losses_of)
