"""The files that a model needs in addition to its weights, such as configuration and tokenizer.

A learner with a model from one of Hugging Face's libraries uploads these files once. The syncer
stores them with the run, and `atoll export` writes them next to the weights. For any other model,
only the dtypes of its tensors are uploaded.

A malicious learner must not be able to attack whoever loads the export, so `model_files_in`
sanitizes the files:

* A configuration can name code that transformers would download and run (`auto_map`). Such entries
  are removed.
* A tokenizer's constructor may treat almost any string as a path to open. Its settings may
  therefore contain strings only under known keys.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Mapping
from typing import Any, Literal, TypeVar

import msgspec

from atoll.common.protocol import WireError

T = TypeVar("T")
Dtype = Literal["float32", "bfloat16", "float16"]
MODEL_FILES_BYTES = 64 << 20
MAX_FILES = 32
ANY = "AutoModel"
"""The class that loads a model whose configuration names no architecture."""
CODE = (
    "auto_map",
    "auto_mapping",
    "custom_pipelines",
    "megatron_core",
    "transformers_weights",
    "trust_remote_code",
    *[f"{part}_implementation" for part in ("attn", "_attn", "experts", "_experts")],
    *[f"{part}_implementation_internal" for part in ("_attn", "_experts")],
)
"""Keys under which libraries look for code. An `*_implementation` can name a Hub kernel."""
PATHS = ("_file", "_files", "_path", "_dir")
"""Suffixes of keys that name a file on the machine that loads the model."""
BASE = "base_model_name_or_path"
"""The key in adapter_config.json that names the base model. It may only hold a Hub name."""
ARGUMENTS = ("tokenizer_config.json", "special_tokens_map.json", "sentence_bert_config.json")
"""Files whose entries are passed to a constructor, which may open them."""
_KNOWN_TEXT = re.compile(
    r"\w+_token|\w+_tokens|\w+_side|\w+_lang|(tokenizer|processor)_class|(chat|response)_template"
    r"|added_tokens_decoder|backend|errors|id2lang|lang2id|lang_codes|langs|language|language_codes"
    r"|model_input_names|never_split|replace_word_delimiter_char|response_schema|tags_dict|task"
    r"|token_type_ids_pattern|truncation_strategy|(sub)?word_tokenizer_type|wordpieces_prefix"
    r"|transformer_task|modality_config|module_output_name|processing_kwargs|query_expansion"
)
"""The keys in the `ARGUMENTS` files whose values may contain strings. Any key may have numbers."""
is_hub_name = re.compile(r"(\w[\w.-]{0,95}/)?\w[\w.-]{0,95}", re.ASCII).fullmatch
is_sentence_layer = re.compile(
    r"sentence_transformers(\.\w+)+\.(Transformer|Pooling|Normalize|Dense|LayerNorm|Dropout"
    r"|WeightedLayerPooling|SpladePooling|SparseAutoEncoder|LogitScore|MultiVectorMask)"
).fullmatch
"""Matches the classes that modules.json may name. sentence-transformers imports these classes."""
_FOLDER = re.compile(r"[0-9]{1,2}_[A-Za-z]{1,32}")
_NAME = re.compile(rf"({_FOLDER.pattern}/)?[A-Za-z0-9][A-Za-z0-9_-]{{0,63}}\.(json|txt|jinja)\Z")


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
        names = _read(self.texts.get("config.json", ""), _Config).architectures or ()
        return next((name for name in names if name.isidentifier()), ANY)

    @property
    def diffusers_class(self) -> str:
        """The diffusers class that loads the model; empty if it isn't a diffusers model."""
        name = _read(self.texts.get("config.json", ""), _Config).diffusers_class
        return name if name.isidentifier() else ""

    @property
    def sentence_class(self) -> str:
        """The sentence-transformers class that loads the model; empty for other models."""
        if "modules.json" not in self.texts:
            return ""
        name = _read(self.texts.get("config_sentence_transformers.json", ""), _Config).model_type
        return name if name.isidentifier() else "SentenceTransformer"

    @property
    def conventions(self) -> dict[str, str]:
        """What the model's indices and scales mean, such as `{"label 0": "negative"}`.

        This covers the vocabulary, added tokens, labels and `lora_alpha`. Two sites may have
        tensors with the same shapes and still disagree on these. Then each site undoes what the
        other has learned, and no metric shows why.
        """
        tokenizer = _read(self.texts.get("tokenizer.json", ""), _Tokenizer)
        labels = _read(self.texts.get("config.json", ""), _Config).id2label or {}
        adapter = _read(self.texts.get("adapter_config.json", ""), _Adapter)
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


def _without_code(path: str, text: str) -> str:
    """A file's text without the entries that name code or paths. Raises WireError if it is invalid.

    The JSON has to be parsed: searching the text isn't enough, because JSON can escape any letter
    of a key.
    """
    name = path.rpartition("/")[2].lower()  # some file systems ignore case
    if not name.endswith(".json"):
        return text
    try:
        if name == "tokenizer.json":  # large, so only check that its vocabulary isn't a path
            msgspec.json.decode(text, type=_Tokenizer)
            return text
        if name == "modules.json":
            for layer in msgspec.json.decode(text, type=list[_Layer]):
                if not is_sentence_layer(layer.type) or not _is_folder(layer.path):
                    raise ValueError(f"the layer {layer.type[:80]!r} isn't allowed")
        parsed = json.loads(text)
        cleaned = _cleaned(parsed)
        if name in ARGUMENTS and isinstance(cleaned, dict):
            cleaned = _without_unknown_strings(cleaned)
        if name == "adapter_config.json" and isinstance(cleaned, dict) and BASE in parsed:
            # `_cleaned` has removed this key as a path, but an adapter needs its base model's name.
            cleaned[BASE] = parsed[BASE] if is_hub_name(str(parsed[BASE])) else None
        return text if cleaned == parsed else json.dumps(cleaned, indent=2) + "\n"
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise WireError("malformed", f"{path[:80]!r} is invalid: {error}") from error


def _without_unknown_strings(arguments: dict[str, Any]) -> dict[str, Any]:
    """A constructor's arguments, without those that have a string under an unknown key."""
    return {
        key: value
        for key, value in arguments.items()
        # If its JSON has no quotation mark, a value has no string anywhere inside it.
        if _KNOWN_TEXT.fullmatch(key) or '"' not in json.dumps(value)
    }


def _is_folder(name: str) -> bool:
    """Whether this is empty, or a sentence-transformers subfolder such as `1_Pooling`."""
    return not name or _FOLDER.fullmatch(name) is not None


def _cleaned(parsed: Any) -> Any:
    """A copy of a JSON value without the keys in `CODE` or ending in `PATHS`, at any depth."""
    if isinstance(parsed, dict):
        return {
            key: _cleaned(value)
            for key, value in parsed.items()
            # If the value is a number, the key is a vocabulary word or a label.
            if type(value) is int or not (key in CODE or key.endswith(PATHS))
        }
    return [_cleaned(item) for item in parsed] if isinstance(parsed, list) else parsed


# The parts of the libraries' JSON files that this module reads.


class _Config(msgspec.Struct):
    architectures: list[str] | None = None
    model_type: str = ""
    diffusers_class: str = msgspec.field(default="", name="_class_name")
    id2label: dict[str, Any] | None = None


class _Words(msgspec.Struct):
    vocab: dict[str, int] | list[tuple[str, float]] = {}
    merges: list[msgspec.Raw] = []


class _Added(msgspec.Struct):
    id: int
    content: str


class _Tokenizer(msgspec.Struct):
    model: _Words = msgspec.field(default_factory=_Words)
    added_tokens: list[_Added] = []


class _Adapter(msgspec.Struct):
    lora_alpha: float | None = None


class _Layer(msgspec.Struct):
    type: str
    path: str


def _read(text: str, kind: type[T]) -> T:
    """Parse JSON from a learner. If it is invalid, return the defaults."""
    try:
        return msgspec.json.decode(text, type=kind)
    except msgspec.MsgspecError:
        return kind()


def model_files_in(body: bytes) -> ModelFiles:
    """Decode and sanitize a learner's upload of model files.

    Raises WireError unless each file is a text file with a simple name.
    """
    try:
        files = msgspec.json.decode(body, type=ModelFiles)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise WireError("malformed", f"not the files of a model: {error}") from error
    texts = {name: _without_code(name, text) for name, text in files.texts.items()}
    base = files.base if is_hub_name(files.base) else ""
    files = msgspec.structs.replace(files, texts=texts, base=base)
    if not all(map(_is_folder, files.folders.values())):
        raise WireError("malformed", "a tensor of the model is in a folder with an invalid name")
    exported_names = {(files.folders.get(name), theirs) for name, theirs in files.names.items()}
    if len(exported_names) < len(files.names):
        raise WireError("malformed", "two tensors of the model would have the same name")
    bad_names = [name for name in files.texts if _NAME.match(name) is None]
    if bad_names or len(files.texts) > MAX_FILES:
        what = f"{len(files.texts)} files"
        if bad_names:
            what = f"{bad_names[0][:80]!r} isn't a valid name"
        raise WireError(
            "malformed",
            f"{what}: a model can have at most {MAX_FILES} files, with names ending in .json, .txt "
            "or .jinja",
        )
    return files
