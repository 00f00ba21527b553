"""Exports the merged model as a folder: the weights, and what its library needs to load them.

`atoll export` and `atoll down` call this. The configuration and the tokenizer are the files that a
learner sent. Without them, the folder contains only the weights, and its README says how to load
them. `weight_formats.py` chooses the format, and `export_readme.py` words the README.

An export either loads as the trained model, or doesn't load at all. Frozen tensors are copied from
the base model, and an adapter (such as a LoRA) is exported as an adapter. Incomplete weights get a
file name that no library loads automatically. If the export fails, no folder is left behind.

Tensors are read one at a time, and at most one shard (one file of weights) is in memory.
"""

from __future__ import annotations

import hashlib
import json
import logging
import math
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import chain
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from atoll.common.protocol.model_files import BASE_MODEL_KEY, ModelFiles
from atoll.core.settings import SettingsError
from atoll.launcher.config.new_folder import atomic_folder
from atoll.launcher.model.base_model import frozen_tensors
from atoll.launcher.model.export_readme import how_to_load, readme_text
from atoll.launcher.model.parameters import LazyTensors, MovedOnError, Parameters
from atoll.launcher.model.sources import parameters_at
from atoll.launcher.model.weight_files import ShardWriter, write_json, write_weights
from atoll.launcher.model.weight_formats import WeightFormat, choose_format

SHARD_BYTES = 2 * 10**9
"""The maximum size of one file of weights, unless a single tensor is larger."""
NUM_RESTARTS = 2
"""How often an export restarts because the run has deleted the version that was being read."""

log = logging.getLogger("atoll.export")


@dataclass(frozen=True, slots=True)
class Exported:
    """Describes an exported folder, for the message to the user."""

    loader: str
    """The name of the function that loads the folder; empty if no library function does."""
    is_partial: bool = False
    """Whether frozen tensors are missing. This is False for an adapter, which never has them."""


def export_run(
    run_path: Path, snapshot: int | None, out: Path, base: str, partial: bool, fp32: bool = False
) -> tuple[Parameters, Exported]:
    """Read a run's model and write it to `out` with `write_model`.

    `run_path` is the run's invite file, folder or bucket. With `snapshot`, this exports that older
    model. With `fp32`, tensors aren't cast to the dtypes in which they were trained.
    """
    for _ in range(NUM_RESTARTS):
        parameters = parameters_at(run_path, snapshot, fp32)
        try:
            return parameters, write_model(out, parameters, base, partial)
        except MovedOnError:
            log.warning("the run has moved on during the export; starting with its newest model")
    parameters = parameters_at(run_path, snapshot, fp32)  # the last try, which may raise
    return parameters, write_model(out, parameters, base, partial)


def write_model(
    out: Path, parameters: Parameters, base: str = "", partial: bool = False
) -> Exported:
    """Write the model to the new folder `out`.

    `base` is the user's name or path for the base model; empty to use the name that a learner has
    reported. With `partial`, frozen tensors are left out. The run only stores their digests, which
    identify them in the base model.
    """
    torch.set_num_threads(1)  # while training runs, more threads would mostly wait for each other
    files = parameters.files  # the configuration and the tokenizer
    frozen_digests = parameters.layout.frozen_digests
    reported_base = files.base
    base_name = base or reported_base
    with atomic_folder(out, "--out") as folder:
        weight_format = choose_format(files, bool(frozen_digests), base, partial)
        # Not the same as `partial`: the format is also partial if no base model can be looked up.
        is_partial = weight_format is WeightFormat.PARTIAL
        is_whole = not (is_partial or weight_format.is_adapter)
        tensors: Iterable[tuple[str, Tensor]] = parameters.tensors.items()
        if is_whole and frozen_digests:  # the base model first, so that a wrong one fails early
            frozen = frozen_tensors(frozen_digests, recorded=reported_base, chosen=base)
            tensors = chain(frozen, tensors)

        _write_library_files(folder, files, base_name)
        _write_tensors(folder, tensors, files, weight_format)
        advice = how_to_load(files, weight_format)
        readme = readme_text(parameters, advice, base_name)
        (folder / "README.md").write_text(readme, encoding="utf-8")
        origin = {
            "run": parameters.run,
            "layout": parameters.layout.fingerprint(),
            "versions": list(parameters.versions),
            "base": base_name,
            "left_out_because_frozen": [] if is_whole else sorted(frozen_digests),
        }
        write_json(folder / "atoll.json", origin)
    return Exported(advice.loader, is_partial)


def write_verified(
    out: Path, parameters: Parameters, base: str = "", partial: bool = False
) -> None:
    """Call `write_model`, then read the files back to verify them.

    Raises SettingsError unless the files hold every tensor of the run, exactly as it was
    downloaded.
    """
    # Tensors are renamed on export, so they are matched by their digests instead of their names.
    # This counts the digests of the tensors that were written, but not yet found in a file.
    unverified = Counter[bytes]()

    def read_and_hash(name: str) -> Tensor:
        tensor = parameters.tensors[name]
        unverified[_digest(tensor)] += 1
        return tensor

    hashed_tensors = LazyTensors(parameters.tensors, read_and_hash)
    write_model(out, replace(parameters, tensors=hashed_tensors), base, partial)
    num_never_read = len(parameters.tensors) - unverified.total()
    for path in out.rglob("*.safetensors"):
        # The tensors in an unreadable file stay unverified.
        with suppress(SafetensorError), safe_open(path, "pt") as file:
            unverified -= Counter(_digest(file.get_tensor(name)) for name in file.keys())  # noqa: SIM118
    num_wrong = num_never_read + unverified.total()
    if num_wrong:
        raise SettingsError(f"{num_wrong} tensors in {out} are damaged: use another disk for --out")


def _digest(tensor: Tensor) -> bytes:
    return hashlib.sha256(tensor.contiguous().view(-1).view(torch.uint8).numpy().data).digest()


def _write_library_files(folder: Path, files: ModelFiles, base_name: str) -> None:
    """Write the configuration and the tokenizer. An adapter's settings get the base model's name,
    unless `base_name` is empty.
    """
    for name, text in files.texts.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text, encoding="utf-8")
    if not files.is_adapter:
        return
    if "config.json" in files.texts:
        # With a config.json, transformers would look for the base model's weights in this folder.
        (folder / "config.json").rename(folder / "base_config.json")
    if base_name:
        settings = json.loads(files.texts["adapter_config.json"])
        write_json(folder / "adapter_config.json", {**settings, BASE_MODEL_KEY: base_name})


def _write_tensors(
    folder: Path,
    tensors: Iterable[tuple[str, Tensor]],
    files: ModelFiles,
    weight_format: WeightFormat,
) -> None:
    """Write the tensors under the names, and in the subfolders, that their library expects.

    Only sentence-transformers has subfolders, for small layers such as `2_Dense`.
    """
    max_shard_bytes = math.inf if weight_format.is_adapter else SHARD_BYTES
    file_stem = weight_format.value
    main_weights = ShardWriter(folder, file_stem, max_shard_bytes)
    by_subfolder: dict[str, dict[str, Tensor]] = {}
    for name_in_run, tensor in tensors:
        name = files.names.get(name_in_run, name_in_run)
        if name_in_run in files.folders:
            by_subfolder.setdefault(files.folders[name_in_run], {})[name] = tensor
        else:
            main_weights.add(name, tensor)
    metadata = {}
    if weight_format is WeightFormat.DIFFUSERS_LORA:
        metadata = _lora_metadata(files, first_tensor=next(iter(main_weights.shard_of_tensor), ""))
    main_weights.finish(metadata)

    # A subfolder holds a whole layer, even beside an adapter, unless frozen tensors are missing.
    is_partial = weight_format is WeightFormat.PARTIAL
    layer_format = WeightFormat.PARTIAL if is_partial else WeightFormat.WHOLE
    for subfolder, layer in by_subfolder.items():
        (folder / subfolder).mkdir(exist_ok=True)
        write_weights(folder / subfolder / f"{layer_format.value}.safetensors", layer)


def _lora_metadata(files: ModelFiles, first_tensor: str) -> dict[str, str]:
    """The adapter's settings as diffusers stores them. Without them, it would guess alpha."""
    component = first_tensor.partition(".")[0]  # of the pipeline, such as "unet"
    settings = json.loads(files.texts["adapter_config.json"])
    named = {f"{component}.{key}": value for key, value in settings.items()}
    return {"lora_adapter_metadata": json.dumps(named)}
