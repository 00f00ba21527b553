"""A run's web dashboard: a single HTML document with its scripts and styles inlined.

`document` combines `dashboard.html`, `dashboard.css`, `dashboard.js` and the chart library uPlot.
The syncer serves the result, which then requests the run's data (`past.py`). `standalone_html`
embeds the data instead, for `atoll watch --save` and `atoll down`.

The Content-Security-Policy allows only these scripts, and requests to the dashboard's own server.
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

from atoll.common.observe.dashboard.past import Past

_LINK = re.compile(r'<link rel="stylesheet" href="(.+?)">')
_SCRIPT = re.compile(r'<script( type="module")? src="(.+?)"></script>')


@dataclass(frozen=True, slots=True)
class Document:
    """The dashboard's HTML, and the Content-Security-Policy that goes with it."""

    html: str
    policy: str


@dataclass(frozen=True, slots=True)
class SiteOutput:
    """A site's command and its last lines of output. These may be private, so no syncer serves
    them.
    """

    command: str
    last_lines: str


@functools.cache
def document() -> Document:
    """The dashboard as the syncer serves it, without any data."""
    html = _text("dashboard.html")
    html = _LINK.sub(lambda found: f"<style>{_text(found[1])}</style>", html)
    html = _SCRIPT.sub(lambda found: f"<script{found[1] or ''}>{_text(found[2])}</script>", html)
    scripts, styles = (_hashes(html, tag) for tag in ("script", "style"))
    policy = (
        f"default-src 'none'; script-src {scripts}; style-src {styles}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'"
    )
    return Document(html, f"{policy}; frame-ancestors 'none'")


def standalone_html(
    past: Past, outputs: Mapping[str, SiteOutput] | None = None, best: str = ""
) -> str:
    """The dashboard with a run's data embedded, as HTML that needs no syncer and no network.

    `outputs` has each site's output by name, and `best` says where the run's best checkpoint is.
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
    """A <script> element that holds a value as JSON, for `dashboard.js` to read."""
    # A string in the data must not close the <script> element.
    data = msgspec.json.encode(value).decode().replace("<", "\\u003c")
    return f'<script type="application/json" id="{id}">{data}</script>'


def _text(name: str) -> str:
    return (resources.files("atoll.common.observe.dashboard") / name).read_text(encoding="utf-8")


def _hashes(html: str, tag: str) -> str:
    """The hashes of all `tag` elements' contents, formatted for a Content-Security-Policy."""
    inside = re.findall(rf"<{tag}[^>]*>(.*?)</{tag}>", html, re.DOTALL)
    digests = [base64.b64encode(hashlib.sha256(text.encode()).digest()) for text in inside]
    return " ".join(f"'sha256-{digest.decode()}'" for digest in digests)
