"""Divides a machine's GPUs among the sites on it. Without that, all would use the first card.

A site that asks for a number of cards gets that many. The others divide the rest:

    cards   the sites ask for   they get
    8       -, -, -             0,1,2   3,4,5   6,7
    8       2, -                0,1     2,3,4,5,6,7
    2       -, -, -             0       1       0       there are too few, so they share

A site that has the machine to itself and asks for nothing is left alone. A site whose own `env`
chooses its cards keeps them to itself.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import msgspec

from atoll.launcher.engines.calls import EngineError
from atoll.launcher.node.part import Part

CUDA, HIP = "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES"
"""AMD's cards obey both, but only the second if that is set."""
LIST_CARDS = """\
amd_cards() {
    if [ -n "${ROCR_VISIBLE_DEVICES+set}" ]; then  # it numbers the visible ones anew
        echo "$ROCR_VISIBLE_DEVICES" | tr , '\\n' | awk 'NF { print NR - 1 }'
    else
        PATH=$PATH:/opt/rocm/bin
        amd-smi list --csv | cut -d, -f1 | grep -x '[0-9][0-9]*' ||
            rocm-smi --showid --csv | sed -n 's/^card\\([0-9][0-9]*\\),.*/\\1/p'
    fi
}
if [ -n "${HIP_VISIBLE_DEVICES+set}" ]; then echo "hip $HIP_VISIBLE_DEVICES"
elif [ -n "${CUDA_VISIBLE_DEVICES+set}" ]; then echo "$CUDA_VISIBLE_DEVICES"
else nvidia-smi --query-gpu=index --format=csv,noheader | grep -x '[0-9][0-9]*' || amd_cards
fi 2>/dev/null; true"""
"""Shell code that prints the cards that we may use, after the word `hip` if `HIP` names them."""


class Cards(NamedTuple):
    """A machine's cards, and the variables that choose among them."""

    names: Sequence[str]
    variables: Sequence[str] = (CUDA,)

    @classmethod
    def listed_in(cls, answer: str) -> Cards:
        """Read what `LIST_CARDS` has printed."""
        return cls(_cards_in(answer), (HIP, CUDA) if "hip" in answer.split() else (CUDA,))


def _cards_in(text: str) -> list[str]:
    """Their numbers or UUIDs. `-1` is the customary way to choose none."""
    words = text.replace(",", " ").split()
    return [word for word in words if re.fullmatch(r"[0-9]+|(GPU|MIG)-[\w/-]+", word)]


def cards_of(part: Part) -> list[str]:
    """The cards that a part's variables choose. Empty if they choose none, or don't choose."""
    env = part.table.env
    return _cards_in(env.get(HIP, env.get(CUDA, "")))


def share_cards(parts: Sequence[Part], cards: Cards) -> list[Part]:
    """These parts, with the variables that give each site its own cards."""
    sites = [part for part in parts if not part.is_syncer]
    choosing = [site for site in sites if {CUDA, HIP} & site.table.env.keys()]
    asking = [site for site in sites if site.table.num_gpus and site not in choosing]
    others = [site for site in sites if site not in (*choosing, *asking)]
    chosen = {card for site in choosing for card in cards_of(site)}
    free = [card for card in cards.names if card not in chosen]
    num_asked = sum(site.table.num_gpus for site in asking)
    if num_asked > len(free):
        names = ", ".join(site.name for site in asking)
        raise EngineError(
            f"{num_asked} GPUs are needed for {names}, but it has {len(free)}: lower gpus"
        )

    given: dict[str, Sequence[str]] = {}
    if HIP in cards.variables:  # the machine's own value would override a site's choice
        given |= {site.name: cards_of(site) for site in choosing}
    for site in asking:
        given[site.name], free = free[: site.table.num_gpus], free[site.table.num_gpus :]
    if len(sites) > 1 and cards.names:
        shares = _divided(free or cards.names, len(others))
        given |= {site.name: share for site, share in zip(others, shares, strict=True)}
    return [_with_cards(part, given, cards.variables) for part in parts]


def _divided(cards: Sequence[str], num_sites: int) -> list[Sequence[str]]:
    """Neighbouring cards stay together, because they often have the fastest links."""
    if len(cards) < num_sites:
        return [[cards[site % len(cards)]] for site in range(num_sites)]
    shares = []
    for num_left in range(num_sites, 0, -1):
        size = -(-len(cards) // num_left)
        shares.append(cards[:size])
        cards = cards[size:]
    return shares


def _with_cards(part: Part, given: Mapping[str, Sequence[str]], variables: Sequence[str]) -> Part:
    if part.name not in given:
        return part
    env = part.table.env | dict.fromkeys(variables, ",".join(given[part.name]))
    return msgspec.structs.replace(part, table=replace(part.table, env=env))


def described_cards(site: Part, neighbours: Sequence[Part]) -> str | None:
    """For the screen: which cards a site has, and who else has one of them."""
    own = cards_of(site)
    if not own:
        return None
    text = f"has GPU {own[0]}" if len(own) == 1 else f"has GPUs {', '.join(own)}"
    sharing = [other.name for other in neighbours if set(own) & set(cards_of(other))]
    if sharing:
        text += f", shared with {' and '.join(sharing)}, so their models must fit there together"
    return text
