"""A run's page: one HTML document, which gets its data from the syncer or has it embedded.

`document` combines `dashboard.html`, `dashboard.css`, `dashboard.js` and the chart library uPlot
into one file. Its Content-Security-Policy allows only these scripts, and requests to the server
that it came from.
"""

from __future__ import annotations

import base64
import functools
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass
from importlib import resources

import msgspec

from atoll.common.observe.dashboard.history import Past

_LINK = re.compile(r'<link rel="stylesheet" href="(.+?)">')
_SCRIPT = re.compile(r'<script( type="module")? src="(.+?)"></script>')


@dataclass(frozen=True, slots=True)
class Document:
    """A page, and the Content-Security-Policy that goes with it."""

    html: str
    policy: str


@dataclass(frozen=True, slots=True)
class SiteOutput:
    """What a site has run, and printed last. It may be private, so no syncer serves it."""

    command: str
    last_lines: str


@functools.cache
def document() -> Document:
    """The page as a syncer serves it."""
    html = _text("dashboard.html")
    html = _LINK.sub(lambda found: f"<style>{_text(found[1])}</style>", html)
    html = _SCRIPT.sub(lambda found: f"<script{found[1] or ''}>{_text(found[2])}</script>", html)
    scripts, styles = (_hashes(html, tag) for tag in ("script", "style"))
    policy = (
        f"default-src 'none'; script-src {scripts}; style-src {styles}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'"
    )
    return Document(html, f"{policy}; frame-ancestors 'none'")


def saved(past: Past, outputs: Mapping[str, SiteOutput] | None = None, best: str = "") -> str:
    """The page with a run's data embedded, as a file that needs no syncer and no network. `best`
    says where its best checkpoint is.
    """
    dashboard = document()
    policy = dashboard.policy.partition("; frame-ancestors")[0]  # not allowed in <meta>
    head = f'<meta http-equiv="Content-Security-Policy" content="{policy}">'
    inside = (
        _embedded("saved", past) + _embedded("outputs", outputs or {}) + _embedded("best", best)
    )
    return dashboard.html.replace("<head>", f"<head>{head}", 1).replace(
        "<body>", f"<body>{inside}", 1
    )


def _embedded(id: str, value: object) -> str:
    # A string in the data must not close the <script> element.
    data = msgspec.json.encode(value).decode().replace("<", "\\u003c")
    return f'<script type="application/json" id="{id}">{data}</script>'


def _text(name: str) -> str:
    return (resources.files("atoll.common.observe.dashboard") / name).read_text(encoding="utf-8")


def _hashes(html: str, tag: str) -> str:
    inside = re.findall(rf"<{tag}[^>]*>(.*?)</{tag}>", html, re.DOTALL)
    digests = [base64.b64encode(hashlib.sha256(text.encode()).digest()) for text in inside]
    return " ".join(f"'sha256-{digest.decode()}'" for digest in digests)
