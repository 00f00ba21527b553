"""Before a learner joins: gets the run's settings, and checks that this is the run's model.

A *layout* lists a model's tensors, how they are divided into fragments, and the digests of its
frozen tensors. The first site's layout becomes the run's, and every later site has to match it. The
run's *terms* are its settings, as the syncer sends them.

All of a site's processes call `agree_on_run` together, but only rank 0 has an `endpoint`, the
syncer's address. `ranks.agreed(f)` runs `f` in every process, and raises JoinError in all if it
fails in any. `ranks.exchange(value)` gathers a value from each, so `[0]` is that of rank 0.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Mapping
from dataclasses import dataclass, replace
from math import inf, prod
from typing import NamedTuple

import msgspec
from torch import Tensor

from atoll.common.links import LinkError
from atoll.common.links.endpoint import Endpoint
from atoll.common.protocol.model_files import ModelFiles
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.errors import JoinError
from atoll.learner.first_contact import contact_syncer
from atoll.learner.local_model import LocalModel
from atoll.learner.model_files import files_of
from atoll.learner.run_terms import RunTerms
from atoll.learner.scaled_steps import rate_ceiling
from atoll.tensors import Layout, first_difference
from atoll.tensors.frozen_digest import digest
from atoll.tensors.shards import shape_of


@dataclass(frozen=True, slots=True)
class AgreedRun:
    """The run to join. Only the first process has an `endpoint`, and the model's `files`."""

    name: str
    run_id: str
    endpoint: Endpoint | None
    terms: RunTerms
    layout: Layout
    files: ModelFiles
    """The config and tokenizer files for exporting the model."""
    rate_ceiling: float
    """A run may multiply Adam's learning rate by a factor, but not to more than this."""


class _RunInfo(NamedTuple):
    """What rank 0 learns from the syncer, and passes on to the other processes."""

    name: str
    run_id: str
    terms: RunTerms
    embeddings: list[str]
    """If the script has chosen the tensors to merge itself: those that are embeddings."""


msgspec.json.Decoder(_RunInfo)  # msgspec may crash if two threads race to first use a class


def agree_on_run(
    ranks: Ranks | Alone, local: LocalModel, endpoint: Endpoint | None, until_s: float
) -> AgreedRun:
    """Get the run's settings, and make sure that every process has the run's layout. `until_s`
    is the deadline for reaching the syncer, on the monotonic clock.
    """
    # Get the run's settings in rank 0, and pass them on.
    answer = ranks.agreed(lambda: _ask_syncer(local, endpoint, until_s))
    info = msgspec.convert(ranks.exchange(answer)[0], _RunInfo)
    terms = info.terms

    # Make sure that this site's processes all have the same model.
    layout = ranks.agreed(lambda: _own_layout(local, info))
    _compare_with_first_process(ranks, local, layout)
    layout = replace(layout, frozen_digests=_digests(ranks, local.frozen()))

    # Make sure that it is the run's model.
    run_digests, files = ranks.agreed(
        lambda: _match_run_model(local, layout, terms, endpoint, until_s)
    )
    # Use the run's digests from now on. They differ if its base model has another dtype.
    layout = replace(layout, frozen_digests=ranks.exchange(run_digests)[0])
    # A learning-rate factor that the user has set in the run file applies without a ceiling.
    ceiling = inf if terms.is_factor_fixed else rate_ceiling(layout)
    return AgreedRun(
        name=info.name,
        run_id=info.run_id,
        endpoint=endpoint,
        terms=terms,
        layout=layout,
        files=files,
        rate_ceiling=ceiling,
    )


def _ask_syncer(local: LocalModel, endpoint: Endpoint | None, until_s: float) -> object:
    """In rank 0, get the `_RunInfo`, as plain values for `exchange`. None in the other ranks."""
    if endpoint is None:
        return None
    with contact_syncer(endpoint, until_s) as syncer:
        # If the script has chosen the tensors (`params`), we can't tell which are embeddings. So
        # ask the run's layout, which is None until a site has sent one.
        has_chosen_tensors = local.params is not None
        run_layout = syncer.layout() if has_chosen_tensors else None
        specs = () if run_layout is None else run_layout.tensors
        embeddings = [spec.name for spec in specs if spec.kind == "embedding"]
        numel = sum(prod(shape_of(tensor)) for tensor in local.tensors().values())
        terms = syncer.terms().for_model(numel)  # chooses the number of fragments, if still open
        return msgspec.to_builtins(_RunInfo(endpoint.run, endpoint.run_id, terms, embeddings))


def _own_layout(local: LocalModel, info: _RunInfo) -> Layout:
    """The layout of this process's model, still without the digests of frozen tensors."""
    for name, tensor in local.tensors().items():
        if tensor.is_meta:
            raise JoinError(
                f"{name} is on the meta device and has no values: call "
                "model.to_empty(device=...) and initialise or load the weights first"
            )
    return replace(local.layout(info.terms, info.embeddings), tile_numel=info.terms.tile_numel)


def _compare_with_first_process(ranks: Ranks | Alone, local: LocalModel, layout: Layout) -> None:
    """Raise JoinError in all processes if any has other tensors or dtypes than rank 0."""
    dtypes = {name: str(tensor.dtype) for name, tensor in local.tensors().items()}
    first, *others = ranks.exchange([layout.fingerprint(), dtypes])
    if any(other != first for other in others):
        # Only now send the whole layout, to say what the difference is.
        _, first_dtypes = first
        first_layout = Layout.from_dict(ranks.exchange(layout.to_dict())[0])
        ranks.agreed(lambda: _refuse_different_model(layout, dtypes, first_layout, first_dtypes))


def _refuse_different_model(
    layout: Layout, dtypes: Mapping[str, str], first_layout: Layout, first_dtypes: Mapping[str, str]
) -> None:
    """Raise JoinError if this process has a different model than the first one."""
    difference = first_difference(layout, first_layout, ("this process", "rank 0"))
    if difference is None:
        for name, dtype in dtypes.items():
            if dtype != first_dtypes[name]:
                difference = f"{name} is {dtype} in this process and {first_dtypes[name]} in rank 0"
    if difference is not None:
        raise JoinError(
            f"this process has a different model than rank 0: {difference}. Every process needs "
            "the whole model, either replicated or sharded. Pipeline parallelism isn't supported"
        )


def _match_run_model(
    local: LocalModel, layout: Layout, terms: RunTerms, endpoint: Endpoint | None, until_s: float
) -> tuple[dict[str, str], ModelFiles]:
    """In rank 0, compare the layout and the model's files with the run's, or send them if the run
    has none. Returns the run's digests of the frozen tensors, and this model's files.
    """
    if endpoint is None:
        return {}, ModelFiles()
    with contact_syncer(endpoint, until_s) as syncer:
        run_layout = syncer.agree(layout)
        files = files_of(local.model, local.tensors(), local.tokenizer)
        # `conventions` summarises the run's files. It is None until a site has sent them.
        mismatch = files.misfit(terms.conventions) if terms.conventions else ""
        if terms.conventions is None or mismatch:  # so that the syncer can report a mismatch too
            syncer.send_model_files(files)
        if mismatch:  # raise even if the syncer didn't refuse the files
            raise LinkError(mismatch, retryable=False)
    return dict(run_layout.frozen_digests), files


def _digests(ranks: Ranks | Alone, frozen: Mapping[str, Tensor]) -> dict[str, str]:
    """Compute the digests of the frozen tensors. A base model is large, so the processes divide the
    tensors among themselves.
    """

    def own_digests() -> dict[str, str]:
        own = {}
        for number, (name, tensor) in enumerate(frozen.items()):
            is_my_turn = number % ranks.size == ranks.rank
            found = digest(name, tensor, is_my_turn)  # all have to call it, to gather the tensor
            if is_my_turn:
                own[name] = found
        return own

    by_name = ChainMap(*ranks.exchange(ranks.agreed(own_digests)))
    return {name: by_name[name] for name in frozen}
