"""The files that a model needs in addition to its weights, such as configuration and tokenizer.

A learner with a model from one of Hugging Face's libraries uploads these files once. The syncer
stores them with the run, and `atoll export` writes them next to the weights. For any other model,
only the dtypes of its tensors are uploaded.

An upload can't be trusted, so decode it with `model_files_in` (`sanitize.py`).
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Any, Literal, TypeVar

import msgspec

T = TypeVar("T")
Dtype = Literal["float32", "bfloat16", "float16"]
MODEL_FILES_BYTES = 64 << 20
"""The largest upload of model files."""
MAX_FILES = 32
AUTO_MODEL = "AutoModel"
"""The class that loads a model whose configuration names no architecture."""
BASE_MODEL_KEY = "base_model_name_or_path"
"""The key in adapter_config.json that names the base model. It may only hold a Hub name."""


class ModelFiles(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The files of one model, as text."""

    texts: dict[str, str] = {}
    """The text of each file, by file name."""
    names: dict[str, str] = {}
    """Maps a tensor's name in the run to its name in the library's files, where they differ."""
    folders: dict[str, str] = {}
    """Maps a tensor's name in the run to the subfolder that it is saved in, if any."""
    base: str = ""
    """The name on the Hugging Face Hub of the model that the learner loaded; empty if unknown."""
    dtypes: dict[str, Dtype] = {}
    """The dtype in which each tensor is exported, by its name in the run. By default float32."""

    @property
    def is_adapter(self) -> bool:
        """Whether the run trains an adapter for another model."""
        return "adapter_config.json" in self.texts

    @property
    def architecture(self) -> str:
        """The class that loads the model, or `AutoModel` if the configuration names none."""
        names = _read(self.texts.get("config.json", ""), _ConfigJson).architectures or ()
        return next((name for name in names if name.isidentifier()), AUTO_MODEL)

    @property
    def diffusers_class(self) -> str:
        """The diffusers class that loads the model; empty if it isn't a diffusers model."""
        name = _read(self.texts.get("config.json", ""), _ConfigJson).diffusers_class
        return name if name.isidentifier() else ""

    @property
    def sentence_class(self) -> str:
        """The sentence-transformers class that loads the model; empty for other models."""
        if "modules.json" not in self.texts:
            return ""
        name = _read(
            self.texts.get("config_sentence_transformers.json", ""), _ConfigJson
        ).model_type
        return name if name.isidentifier() else "SentenceTransformer"

    @property
    def conventions(self) -> dict[str, str]:
        """What the model's indices and scales mean, such as `{"label 0": "negative"}`.

        This covers the vocabulary, added tokens, labels and `lora_alpha`. Two sites may have
        tensors with the same shapes and still disagree on these. Then each site undoes what the
        other has learned, and no metric shows why.
        """
        tokenizer = _read(self.texts.get("tokenizer.json", ""), TokenizerJson)
        labels = _read(self.texts.get("config.json", ""), _ConfigJson).id2label or {}
        adapter = _read(self.texts.get("adapter_config.json", ""), _AdapterJson)
        found = {f"token {token.id}": token.content for token in tokenizer.added_tokens}
        vocab = tokenizer.model.vocab
        if vocab:
            digest = hashlib.sha256()
            for piece in json.JSONEncoder(sort_keys=True).iterencode(vocab):
                digest.update(piece.encode())  # in pieces, so that other threads can run
            found["the vocabulary"] = f"{len(vocab)} tokens, digest {digest.hexdigest()[:16]}"
        # Without names, transformers calls them LABEL_0 and so on.
        found |= {
            f"label {number}": str(label)
            for number, label in labels.items()
            if label != f"LABEL_{number}"
        }
        if adapter.lora_alpha is not None:
            found["lora_alpha"] = f"{adapter.lora_alpha:g}"
        return found

    def misfit(self, conventions: Mapping[str, str]) -> str:
        """An error message if these files contradict the run's `conventions`; otherwise empty."""
        for what, meaning in self.conventions.items():
            if conventions.get(what, meaning) != meaning:
                return (
                    f"{what} is {meaning!r} at this site, but {conventions[what]!r} in the run. "
                    "Use the same tokenizer, labels (id2label) and adapter settings at every site"
                )
        return ""


# The parts of the libraries' JSON files that this module reads.


class _ConfigJson(msgspec.Struct):
    architectures: list[str] | None = None
    model_type: str = ""
    diffusers_class: str = msgspec.field(default="", name="_class_name")
    id2label: dict[str, Any] | None = None


class _TokenizerModel(msgspec.Struct):
    vocab: dict[str, int] | list[tuple[str, float]] = {}
    merges: list[msgspec.Raw] = []


class _AddedToken(msgspec.Struct):
    id: int
    content: str


class TokenizerJson(msgspec.Struct):
    """tokenizer.json. Decoding fails if the vocabulary or the merges are a path."""

    model: _TokenizerModel = msgspec.field(default_factory=_TokenizerModel)
    added_tokens: list[_AddedToken] = []


class _AdapterJson(msgspec.Struct):
    lora_alpha: float | None = None


def _read(text: str, kind: type[T]) -> T:
    """Parse JSON from a learner. If it is invalid, return the defaults."""
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.MsgspecError:
        return kind()
