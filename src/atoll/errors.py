"""One rule for all errors: an error is temporary unless it says otherwise.

After a temporary error a process exits with 1 and is started again, a limited number of times.
After any other it exits with 2, and the run waits for a person. A needless restart costs a minute.
A needless stop can cost a night, so an error that nobody has thought about counts as temporary.
"""

from __future__ import annotations


def is_temporary(error: BaseException) -> bool:
    """Whether trying again may help. An error denies that with `retryable = False`."""
    return bool(getattr(error, "retryable", True))
