"""Passes: making one needs the run's secret, and no text ever shows a secret or a seal."""

from __future__ import annotations

import logging
import traceback

import pytest
from hypothesis import given
from hypothesis import strategies as st

from atoll.common.protocol import AccessError
from atoll.common.protocol.passes import (
    Pass,
    Role,
    Secret,
    claimed,
    issue,
    new_secret,
    presented,
    read_pass,
)

SECRET = Secret("A" * 43)


def test_pass_is_only_valid_for_its_own_run() -> None:
    for role in Role:
        made = issue(SECRET, "site-a", role)
        assert read_pass(made.text) == made == presented(made.authorization, SECRET)
        assert presented(made.authorization, new_secret()) is None


@pytest.mark.parametrize(
    "header", ["", "Bearer ", "Bearer x", "Basic abc", "Bearer \udcff\u20ac", "Bearer " + "0" * 64]
)
def test_other_headers_contain_no_pass(header: str) -> None:
    assert presented(header, SECRET) is None
    assert presented("Bearer " + SECRET.reveal(), SECRET) is None


@given(st.integers(0, 200), st.sampled_from("0123456789abcdefghijklmnopqrstuvwxyz*-."))
def test_changed_pass_is_invalid(at: int, letter: str) -> None:
    text = issue(SECRET, "site-a", Role.LEARNER, ends=1_800_000_000).authorization
    changed = text[: at % len(text)] + letter + text[at % len(text) + 1 :]
    assert changed == text or presented(changed, SECRET) is None


def test_pass_can_be_restricted_but_not_extended() -> None:
    made = issue(SECRET, "*", Role.OPERATOR)
    weak = made.watch_only()
    assert presented(weak.authorization, SECRET) == weak == weak.watch_only()
    assert weak.allows(Role.OBSERVER) and not weak.allows(Role.LEARNER)
    assert made.allows(Role.LEARNER) and made.allows(Role.OPERATOR)
    assert presented(weak.authorization.replace(".looks", ""), SECRET) is None


@pytest.mark.parametrize(
    ("name", "learner", "admitted"),
    [
        ("site-a", "site-a", True),
        ("site-a", "site-ab", False),
        ("gpu-*", "gpu-17", True),
        ("gpu-*", "cpu-17", False),
        ("*", "anybody", True),
    ],
)
def test_a_pass_admits_its_names(name: str, learner: str, admitted: bool) -> None:
    assert issue(SECRET, name).admits(learner) is admitted


def test_a_signature_proves_who_wrote_something() -> None:
    made = issue(SECRET, "site-a")
    known = claimed(made.claim, SECRET)
    assert known == made and known.sign(b"letter") == made.sign(b"letter") != made.sign(b"other")
    assert claimed("site-a", SECRET) is None


def test_seal_of_a_pass_never_changes() -> None:
    # A change here locks every learner out of a run that goes on.
    text = "site-a.learner.1797870000000.0.0.0"
    found = claimed(text, SECRET)
    assert isinstance(found, Pass) and found.seal[:16] == "8ea57f2f01fcc4ea"


@pytest.mark.parametrize("name", ["", "a b", "a.b", "x" * 65, "ä"])
def test_invalid_learner_name_gets_no_pass(name: str) -> None:
    with pytest.raises(AccessError, match="can't be a site's name"):
        issue(SECRET, name)


def test_secrets_differ_and_are_never_shown(caplog: pytest.LogCaptureFixture) -> None:
    secret = new_secret()
    made = issue(secret)
    assert secret != new_secret()
    logging.getLogger("access").warning("have %s and %r, %s", secret, secret, made)
    shown = caplog.text + repr([secret, made]) + f"{secret}"
    assert secret.reveal() not in shown and made.seal not in shown
    assert "****" in caplog.text


def test_truncated_secret_is_refused_without_showing_it() -> None:
    with pytest.raises(AccessError, match="43 URL-safe characters") as caught:
        Secret("not-a-secret")
    assert "not-a-secret" not in "".join(traceback.format_exception_only(caught.value))
