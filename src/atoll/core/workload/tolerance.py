"""How much of its length a run may lack, and still count as complete."""

ENOUGH = 0.95
"""The fraction of its length that a run needs in the model to be complete (`verdict.is_enough`).

A plain loop's length may differ from its config's by the same margin (`loop_lengths.py`).

It is below 1 because even a healthy run with leases misses 0.5 to 1.7% of its samples. Missing 5%
does little harm: a fine-tune that lost a site, and so trained on only 86% of its samples, still
improved the model as much as one machine did (docs/concepts/results.md, "Plain loops").
"""
