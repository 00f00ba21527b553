"""Letters: only the owner of a pass can write them, and all others are ignored."""

from __future__ import annotations

import pytest

from atoll.access.passes import issue, new_secret
from atoll.links.letters import Asked, Letter, Postbox, Reply, claim_in, open_letter, seal

PLACE = Postbox("site-a", "5f3c91")


def test_sealed_letter_can_be_opened() -> None:
    pass_ = issue(new_secret(), "site-a")
    asked = Asked(1, "PUT", "/layout", {"a": "b"}, b"\x00\xff\n", ("in/site-a/5f3c91/parts/x/0",))
    letter = Letter(7, 1, "standing", (asked,))
    body = seal(pass_, PLACE.letter(3), letter)
    assert open_letter(pass_, PLACE.letter(3), body, Letter) == letter
    assert claim_in(body) == pass_.claim


@pytest.mark.parametrize("change", ["name", "pass", "byte", "rubbish", "claim"])
def test_changed_letter_is_ignored(change: str) -> None:
    secret = new_secret()
    pass_, name = issue(secret, "site-a"), PLACE.letter(3)
    body = seal(pass_, name, Letter(7, 1, "standing"))
    match change:
        case "name":
            name = PLACE.letter(4)
        case "pass":
            pass_ = issue(secret, "site-b")
        case "byte":
            body = body[:-1] + b"!"
        case "rubbish":
            body = b"\xff" * 100
        case "claim":
            body = body.replace(b"site-a", b"site-b")
            pass_ = issue(secret, "site-b")
    assert open_letter(pass_, name, body, Letter) is None


def test_reply_cannot_be_opened_as_a_letter() -> None:
    pass_, name = issue(new_secret()), PLACE.reply(1)
    assert open_letter(pass_, name, seal(pass_, name, Reply(1, ("frame",))), Letter) is None
