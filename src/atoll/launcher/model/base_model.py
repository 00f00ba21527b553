"""Finds a run's frozen tensors in the base model, so that an export can be complete.

Frozen tensors are never sent to the syncer: a run only has their digests. The base model's tensors
are read one at a time and recognised by those digests, not by name. So it doesn't matter if a
library renamed tensors while loading them, and a wrong or changed base model is always noticed.

The base model's name comes from a learner, which may not be trustworthy. That name is only ever
used on the Hugging Face Hub, never as a path, and only safetensors files are read. A tensor is only
used if the learner already knew its digest, so a lying learner can't get anything private into an
export.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from atoll.core.settings import SettingsError
from atoll.tensors.frozen import FrozenDigest
from atoll.tensors.frozen_digest import digest
from atoll.tensors.pieces import QUANTIZED

FIX = (
    "Use --base with the folder or Hub name of the model that the sites loaded, converted to "
    "safetensors if it isn't, or --partial to export only the trained tensors"
)


def frozen_tensors(
    digests: Mapping[str, str], recorded: str, chosen: str
) -> Iterator[tuple[str, Tensor]]:
    """Yield each frozen tensor with its name in the run. Raises SettingsError if any is missing.

    `digests` has the digest of each frozen tensor, by name. `recorded` is the base model's name as
    a learner reported it. `chosen` is the user's `--base`, which takes precedence and may be a
    path.
    """
    if QUANTIZED in digests.values():
        raise SettingsError(
            "the frozen tensors are quantized, so they can't be compared with a base model: use "
            "--partial to export only the trained tensors"
        )
    base = chosen or recorded
    if not base:
        raise SettingsError(
            f"the run doesn't contain its {len(digests)} frozen tensors, and its sites didn't "
            f"load them from the Hub. {FIX}"
        )
    missing: dict[str, list[str]] = {}  # names by digest: several tensors may be equal
    for name, wanted in digests.items():
        missing.setdefault(FrozenDigest.read(wanted).sha256, []).append(name)
    # A learner may have cast the values when it loaded them, so try each dtype. The dtype that
    # matched most recently is tried first.
    dtypes = [torch.float32, torch.bfloat16, torch.float16]
    is_local = bool(chosen) and Path(chosen).exists()
    for stored in _tensors_in(Path(chosen) if is_local else _fetch(base)):
        for dtype in dtypes:
            as_stored = dtype == torch.float32 or not stored.is_floating_point()
            tensor = stored if as_stored else stored.to(dtype)
            names = missing.pop(FrozenDigest.read(digest("", tensor)).sha256, ())
            if names:
                yield from ((name, tensor.clone()) for name in names)
                dtypes.sort(key=lambda other: other != dtype)
                break
        if not missing:
            return
    lacking = sorted(name for names in missing.values() for name in names)
    raise SettingsError(
        f"{base} lacks {len(lacking)} of the run's {len(digests)} frozen tensors, or has other "
        f"values for them, such as {lacking[0]}. {FIX}"
    )


def _fetch(name: str) -> Path:
    """Download a model's weights into the Hub's cache if needed, and return their folder."""
    try:
        from huggingface_hub import snapshot_download
    except ImportError:
        raise SettingsError(
            f"downloading {name} needs `pip install huggingface_hub`. {FIX}"
        ) from None
    try:
        return Path(snapshot_download(name, allow_patterns="model*.safetensors"))
    except Exception as error:  # its errors depend on which HTTP library it uses
        why = str(error).strip().partition("\n")[0]
        raise SettingsError(f"can't download the base model {name} ({why}). {FIX}") from error


def _tensors_in(path: Path) -> Iterator[Tensor]:
    files = [path] if path.is_file() else sorted(path.glob("*.safetensors"))
    if not files:
        raise SettingsError(f"{path} has no safetensors files. {FIX}")
    for file in files:
        try:
            with safe_open(file, "pt") as opened:
                yield from map(opened.get_tensor, opened.keys())
        except (SafetensorError, OSError) as error:
            raise SettingsError(f"can't read {file} ({error}). {FIX}") from error
