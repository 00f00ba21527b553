"""The rule for all errors: an error is temporary unless it says otherwise.

After a temporary error, a process exits with 1 and is restarted, a limited number of times. After a
permanent error, it exits with 2, and waits for the user to fix the cause. A needless restart costs
a minute, but a needless stop can cost a night. So an unforeseen error counts as temporary.
"""

from __future__ import annotations


def is_temporary(error: BaseException) -> bool:
    """Whether trying again may help. Permanent errors have the attribute `retryable = False`."""
    return bool(getattr(error, "retryable", True))
