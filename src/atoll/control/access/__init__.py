"""Who may take part in a run: passes, invites, and TLS certificates.

The run's secret is never printed, logged or sent.
"""

from __future__ import annotations


class AccessError(Exception):
    """An invite, a pass or a certificate can't be used. The message says how to fix it."""

    retryable = False
