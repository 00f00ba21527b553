"""Scores a checkpoint of Lightning, or an export."""

import scoring
from digits import Classifier, to_tensor


def losses_of(path):
    model = Classifier()
    if path is not None and scoring.is_export(path):
        scoring.load_export(model, path)
    elif path is not None:
        model = Classifier.load_from_checkpoint(path)
    return scoring.digit_losses(model.eval(), to_tensor)


scoring.main(losses_of)
