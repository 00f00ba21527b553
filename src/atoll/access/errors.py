"""The error for invites, passes and certificates."""

from __future__ import annotations


class AccessError(Exception):
    """An invite, a pass or a certificate can't be used. The message says how to fix it."""
