"""Decides which sites have the same data. `joining.py` asks once, when a site is admitted.

The answer is a `Dataset` with an ID, which goes into the log as part of the site's plan. All other
code only compares these IDs: the run's length, the leases, the seats and the shares of non-IID
data.

A site describes its data with a `Data`: the size, a fingerprint of a few samples, and how its
command names the data. A stream or an augmented dataset has no usable fingerprint. With default
settings, and these sites in the order of their arrival:

    site   size   fingerprint   its command names   dataset   because
    a      800    3f1c          reefs.jsonl         A
    b      800    3f1c          /mnt/reefs.jsonl    A         the fingerprints match
    c      800    none          reefs.jsonl         A         nothing shows otherwise
    d      799    90aa          reefs.jsonl         B         it differs, although it is named alike
    e      800    none          moors.jsonl         C         the command names other data

With the setting `data = "same"`, all of them have dataset A. With `data = "own"`, only matching
fingerprints make two datasets the same, so c has its own, unless c replaces sites that are gone.

Besides its ID, a `Dataset` has two fields:

`declared_as` groups the sites by what their *commands* say, whatever the data turns out to be. Site
d's is A, because its command names the same file as a's. `length.py` reads it, since by default a
run only gets longer for data that the user has named differently.

`is_verified` says that the ID rests on a fingerprint, or on `data = "same"`. It is false for c and
e, whose IDs are only assumed. `TrustedSite.fingerprint` reads it, so that sites only have a joint
share of non-IID data if their data is known to be the same. So does `joining.py`: with
`data = "own"`, only verified data is leased.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import replace

from atoll.core.job import Data
from atoll.core.plans import Dataset, Plan
from atoll.core.sketches import are_other_batches, are_same_samples
from atoll.core.workload.length import DataRule


def identify(
    data: Data, known: Mapping[str, Plan], rule: DataRule, expected: Container[str], new_id: str
) -> Dataset:
    """The dataset of a site that asks to join with this `data`.

    `known` has the last plan of each trusted site, with the joining site's own plan first.
    `expected` names the other sites that are present, finished or expected back. `new_id` is the ID
    to use for new data without a fingerprint.
    """
    fingerprint = _fingerprint(data)
    if rule == "same" and known:
        name = next((name for name in known if name in expected), next(iter(known)))
        return replace(known[name].dataset, is_verified=True)
    for plan in known.values():
        if _do_fingerprints_match(data, plan.job.data):
            return plan.dataset

    # No fingerprint matches. Assume a known dataset that isn't ruled out: one that begins with the
    # same samples, or else the first.
    ruled_out = {plan.dataset.id for plan in known.values() if _is_other_data(data, plan.job.data)}
    if rule == "own":
        ruled_out |= {plan.dataset.id for name, plan in known.items() if name in expected}
    alike = [plan for plan in known.values() if _do_begin_alike(data, plan.job.data)]
    for plan in (*alike, *known.values()):
        if plan.dataset.id not in ruled_out:
            return replace(plan.dataset, is_verified=bool(fingerprint))

    # The data is new. It shares `declared_as` with data that the commands don't name differently.
    id = fingerprint or new_id
    named_alike = (plan for plan in known.values() if not _are_named_apart(data, plan.job.data))
    declared_as = next((plan.dataset.declared_as for plan in named_alike), id)
    return Dataset(id, declared_as, is_verified=bool(fingerprint) or rule == "same")


def _fingerprint(data: Data) -> str:
    """Identifies a dataset's content. Empty if its samples are unreadable, or augmented."""
    return f"{data.num_rows}:{data.digest}" if data.digest and data.is_stable else ""


def _do_fingerprints_match(ours: Data, theirs: Data) -> bool:
    """Whether two datasets have the same size and samples, up to rounding errors."""
    if not (_fingerprint(ours) and _fingerprint(theirs)) or ours.num_rows != theirs.num_rows:
        return False
    return ours.digest == theirs.digest or are_same_samples(ours.sketch, theirs.sketch)


def _do_begin_alike(ours: Data, theirs: Data) -> bool:
    return bool(ours.sketch and theirs.sketch) and not are_other_batches(ours.sketch, theirs.sketch)


def _is_other_data(ours: Data, theirs: Data) -> bool:
    """Whether anything shows two datasets to differ, given that no fingerprints match."""
    have_fingerprints = bool(_fingerprint(ours) and _fingerprint(theirs))
    return have_fingerprints or ours.num_rows != theirs.num_rows or _are_named_apart(ours, theirs)


def _are_named_apart(ours: Data, theirs: Data) -> bool:
    """Whether two sites' commands name different data."""
    return bool(ours.source and theirs.source and ours.source != theirs.source)
