"""What two sites agree on when they join at the same moment."""

from __future__ import annotations

import time
from contextlib import closing

import pytest
import torch

from atoll.common.links.endpoint import endpoint_of
from atoll.launcher.config.lookup import invite_at
from atoll.learner.first_contact import FirstContact
from launcher.sites import Run, run
from tensors.test_describe_model import HALVES, checkpoint, layout_of_base

__all__ = ["run"]  # a fixture


@pytest.mark.slow
def test_site_in_fp16_takes_the_layout_of_one_in_bf16_that_was_just_ahead(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    new, old = (layout_of_base(checkpoint(torch.bfloat16), dtype, P=8) for dtype in HALVES)
    endpoint = endpoint_of(invite_at(run.begin("--steps", 10).folder.root))
    with closing(FirstContact(endpoint, time.monotonic() + 60)) as contact:
        look = contact.layout

        def look_and_be_overtaken() -> None:
            monkeypatch.setattr(contact, "layout", look)
            assert contact.agree(new) == new

        monkeypatch.setattr(contact, "layout", look_and_be_overtaken)
        assert old != new and contact.agree(old) == new
