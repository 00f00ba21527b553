"""Before a learner joins: gets the run's settings, and checks that this is the run's model.

A *layout* lists a model's tensors, how they are divided into fragments, and the digests of its
frozen tensors. The first site's layout becomes the run's. Every later site needs the same tensors,
and adopts that layout. The run's *terms* are its settings, as the syncer sends them.

All of a site's processes call `agree_on_run` together, but only rank 0 has an `endpoint`, the
syncer's address. `ranks.agreed(f)` runs `f` in every process, and raises JoinError in all if it
fails in any. `ranks.exchange(value)` gathers a value from each, so `[0]` is that of rank 0.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf
from typing import Any, NamedTuple

import msgspec

from atoll.common.links import LinkError
from atoll.common.links.endpoint import Endpoint
from atoll.common.protocol.model_files import ModelFiles
from atoll.learner.distributed.ranks import Alone, Ranks
from atoll.learner.first_contact import contact_syncer
from atoll.learner.local_model import LocalModel
from atoll.learner.model_files import files_of
from atoll.learner.run_terms import RunTerms
from atoll.learner.scaled_steps import rate_ceiling
from atoll.learner.site_model import SiteModel
from atoll.tensors import Layout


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
    layout: dict[str, Any]


msgspec.json.Decoder(_RunInfo)  # msgspec may crash if two threads race to first use a class


def agree_on_run(
    ranks: Ranks | Alone,
    local: LocalModel,
    model: SiteModel,
    endpoint: Endpoint | None,
    until_s: float,
) -> AgreedRun:
    """Get the run's settings, and give every process the run's layout. `until_s` is the deadline
    for reaching the syncer, on the monotonic clock.
    """
    files = ModelFiles() if endpoint is None else _files_of(local, model)
    answer = ranks.agreed(lambda: _ask_syncer(model, files, endpoint, until_s))
    info = msgspec.convert(ranks.exchange(answer)[0], _RunInfo)
    layout = Layout.from_dict(info.layout)
    # A learning-rate factor that the user has set in the run file applies without a ceiling.
    ceiling = inf if info.terms.is_factor_fixed else rate_ceiling(layout)
    return AgreedRun(
        name=info.name,
        run_id=info.run_id,
        endpoint=endpoint,
        terms=info.terms,
        layout=layout,
        files=files,
        rate_ceiling=ceiling,
    )


def _files_of(local: LocalModel, model: SiteModel) -> ModelFiles:
    """What an export needs besides the weights. A module's tensors are exported in the module's
    dtype, and the others in the dtype of their pieces.
    """
    own = model.own
    files = files_of(own.whole_model, own.tensors, local.tokenizer)
    halves: Any = {name: it for name, it in model.dtypes.items() if it in ("bfloat16", "float16")}
    return msgspec.structs.replace(files, dtypes=halves | files.dtypes)


def _ask_syncer(
    model: SiteModel,
    files: ModelFiles,
    endpoint: Endpoint | None,
    until_s: float,
) -> object:
    """In rank 0, compare the layout and the model's files with the run's, or send them if the run
    has none. Returns the `_RunInfo` as plain values for `exchange`, and None in the other ranks.
    """
    if endpoint is None:
        return None
    with contact_syncer(endpoint, until_s) as syncer:
        specs = model.specs
        # This chooses the number of fragments, if that is still open.
        terms = syncer.terms().for_model(sum(spec.numel for spec in specs))
        own_layout = Layout.from_specs(specs, terms.protocol.P, model.frozen_digests)
        # The run's layout may have another order, and digests from a base model in another dtype.
        layout = syncer.agree(replace(own_layout, tile_numel=terms.tile_numel))
        # `conventions` summarises the run's files. It is None until a site has sent them.
        mismatch = files.misfit(terms.conventions) if terms.conventions else ""
        if terms.conventions is None or mismatch:  # so that the syncer can report a mismatch too
            syncer.send_model_files(files)
        if mismatch:  # raise even if the syncer didn't refuse the files
            raise LinkError(mismatch, retryable=False)
        if not terms.layout:  # the syncer only knows what it will need now that it has the layout
            terms = replace(terms, syncer_needs=syncer.terms().syncer_needs)
    return msgspec.to_builtins(_RunInfo(endpoint.run, endpoint.run_id, terms, layout.to_dict()))
