"""The differences between two run files."""

from __future__ import annotations

from atoll.launcher.config.run_file import Change, differences, parse

PLAIN = {"run": {"run": "reef", "budget_tokens": 1000}}


def test_differences_have_table_names_in_the_order_of_the_file() -> None:
    old, new = parse(PLAIN), parse({**PLAIN, "protocol": {"K": 2, "M": 4}})
    found = differences(old, new, ("run", "protocol"))
    assert found == [Change("protocol.M", 3, 4), Change("protocol.K", 1, 2)]
    assert differences(old, new, ("run",)) == []


def test_explicit_default_is_no_change() -> None:
    assert differences(parse(PLAIN), parse({**PLAIN, "protocol": {"K": 1}}), ("protocol",)) == []
