"""Letters: only the owner of a pass can write them, and all others are ignored."""

from __future__ import annotations

import pytest

from atoll.common.protocol.letters import (
    Asked,
    Letter,
    Postbox,
    Reply,
    claim_in,
    folder_of,
    open_letter,
    postbox_in,
    seal,
)
from atoll.common.protocol.passes import Role, issue, new_secret

PLACE = Postbox("site-a", "site-a", "5f3c91")


def test_sealed_letter_can_be_opened() -> None:
    pass_ = issue(new_secret(), "site-a")
    asked = Asked(1, "PUT", "/layout", b"\x00\xff\n")
    letter = Letter(7, "standing", (asked,))
    body = seal(pass_, PLACE.letter(3), letter)
    assert open_letter(pass_, PLACE.letter(3), body, Letter) == letter
    assert claim_in(body) == pass_.claim


@pytest.mark.parametrize("change", ["name", "pass", "byte", "rubbish", "claim"])
def test_changed_letter_is_ignored(change: str) -> None:
    secret = new_secret()
    pass_, name = issue(secret, "site-a"), PLACE.letter(3)
    body = seal(pass_, name, Letter(7, "standing"))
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
    assert (
        open_letter(pass_, PLACE.letter(1), seal(pass_, name, Reply("", "frame")), Letter) is None
    )


def test_names_say_whose_file_it_is() -> None:
    assert postbox_in(PLACE.letter(3)) == postbox_in(PLACE.reply(3)) == (PLACE, 3)
    assert postbox_in(f"{PLACE.letter(3)}/x") is None


def test_no_two_invites_share_a_folder_unless_both_are_operators() -> None:
    secret = new_secret()
    passes = [issue(secret, name) for name in ("*", "any", "a*", "aany", "operators", "a-*")]
    boss = issue(secret, "a", Role.OPERATOR)
    folders = [folder_of(each) for each in (*passes, boss, boss.watch_only())]
    assert len(set(folders)) == len(folders)
