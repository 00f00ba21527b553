"""Checks the model files that a learner has uploaded, such as its configuration and tokenizer.

`atoll export` writes these files (`model_files.py`) next to the weights, and somebody then loads
them with one of Hugging Face's libraries.

A malicious learner must not be able to attack whoever loads the export, so `model_files_in`
sanitizes the files:

* A configuration can name code that transformers would download and run (`auto_map`). Such entries
  are removed.
* A tokenizer's constructor may treat almost any string as a path to open. Its settings may
  therefore contain strings only under known keys.
* The names of files and folders must be simple, so that they can't point outside the export.
"""

from __future__ import annotations

import json
import re
from typing import Any

import msgspec

from atoll.common.protocol import WireError
from atoll.common.protocol.model_files import BASE_MODEL_KEY, MAX_FILES, ModelFiles, TokenizerJson

CODE_KEYS = (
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
PATH_SUFFIXES = ("_file", "_files", "_path", "_dir")
"""Suffixes of keys that name a file on the machine that loads the model."""
ARGUMENT_FILES = ("tokenizer_config.json", "special_tokens_map.json", "sentence_bert_config.json")
"""Files whose entries are passed to a constructor, which may open them."""
_STRING_KEYS = re.compile(
    r"\w+_token|\w+_tokens|\w+_side|\w+_lang|(tokenizer|processor)_class|(chat|response)_template"
    r"|added_tokens_decoder|backend|errors|id2lang|lang2id|lang_codes|langs|language|language_codes"
    r"|model_input_names|never_split|replace_word_delimiter_char|response_schema|tags_dict|task"
    r"|token_type_ids_pattern|truncation_strategy|(sub)?word_tokenizer_type|wordpieces_prefix"
    r"|transformer_task|modality_config|module_output_name|processing_kwargs|query_expansion"
)
"""The keys in `ARGUMENT_FILES` whose values may contain strings. Any key may have numbers."""
is_hub_name = re.compile(r"(\w[\w.-]{0,95}/)?\w[\w.-]{0,95}", re.ASCII).fullmatch
"""Matches a model's name on the Hugging Face Hub, such as `gpt2` or `Qwen/Qwen3-0.6B`."""
is_sentence_layer = re.compile(
    r"sentence_transformers(\.\w+)+\.(Transformer|Pooling|Normalize|Dense|LayerNorm|Dropout"
    r"|WeightedLayerPooling|SpladePooling|SparseAutoEncoder|LogitScore|MultiVectorMask)"
).fullmatch
"""Matches the classes that modules.json may name. sentence-transformers imports these classes."""
_FOLDER = re.compile(r"[0-9]{1,2}_[A-Za-z]{1,32}")
_FILE_NAME = re.compile(
    r"(?!(?i:atoll[-.]|fetched-model\.))"  # Atoll's own notes beside a model
    rf"({_FOLDER.pattern}/)?[A-Za-z0-9][A-Za-z0-9_-]{{0,63}}\.(json|txt|jinja)\Z"
)
"""Matches the allowed file names, such as `config.json` or `1_Pooling/config.json`."""


class _Layer(msgspec.Struct):
    """An entry of sentence-transformers' modules.json: a class, and the folder of its files."""

    type: str
    path: str


def model_files_in(body: bytes) -> ModelFiles:
    """Decode and sanitize a learner's upload of model files.

    Raises WireError if the upload is malformed, or has a name that isn't allowed.
    """
    try:
        files = msgspec.json.decode(body, type=ModelFiles)
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise WireError("malformed", f"not the files of a model: {error}") from error
    texts = {name: _sanitized_text(name, text) for name, text in files.texts.items()}
    base = files.base if is_hub_name(files.base) else ""  # the model that the learner loaded
    files = msgspec.structs.replace(files, texts=texts, base=base)
    _check_tensor_names(files)
    _check_file_names(files)
    return files


def _check_tensor_names(files: ModelFiles) -> None:
    """Raise WireError unless each tensor is exported to a valid folder, under a name of its own.

    `files.folders` and `files.names` map a tensor's name in the run to those in the export.
    """
    if not all(map(_is_valid_folder, files.folders.values())):
        raise WireError("malformed", "a tensor of the model is in a folder with an invalid name")
    exported_names = {(files.folders.get(name), exported) for name, exported in files.names.items()}
    if len(exported_names) < len(files.names):
        raise WireError("malformed", "two tensors of the model would have the same name")


def _check_file_names(files: ModelFiles) -> None:
    """Raise WireError if there are too many files, or one isn't a text file with a simple name."""
    bad_names = [name for name in files.texts if _FILE_NAME.match(name) is None]
    if bad_names or len(files.texts) > MAX_FILES:
        what = f"{len(files.texts)} files"
        if bad_names:
            what = f"{bad_names[0][:80]!r} isn't a valid name"
        raise WireError(
            "malformed",
            f"{what}: a model can have at most {MAX_FILES} files, with names ending in .json, .txt "
            "or .jinja",
        )


def _sanitized_text(path: str, text: str) -> str:
    """A file's text without the entries that name code or paths. Raises WireError if it is invalid.

    The JSON has to be parsed: searching the text isn't enough, because JSON can escape any letter
    of a key.
    """
    name = path.rpartition("/")[2].lower()  # some file systems ignore case
    if not name.endswith(".json"):
        return text
    try:
        if name == "tokenizer.json":  # large, so only check that its vocabulary isn't a path
            msgspec.json.decode(text, type=TokenizerJson)
            return text
        if name == "modules.json":
            for layer in msgspec.json.decode(text, type=list[_Layer]):
                if not is_sentence_layer(layer.type) or not _is_valid_folder(layer.path):
                    raise ValueError(f"the layer {layer.type[:80]!r} isn't allowed")
        parsed = json.loads(text)
        cleaned = _without_unsafe_keys(parsed)
        if name in ARGUMENT_FILES and isinstance(cleaned, dict):
            cleaned.pop("trust_remote_code", None)  # here, even a number is a setting
            cleaned = _without_unknown_strings(cleaned)
        if name == "adapter_config.json" and not isinstance(parsed, dict):
            raise ValueError("it isn't an object")
        if name == "adapter_config.json" and BASE_MODEL_KEY in parsed:
            # "base_model_name_or_path" was removed as a path, but an adapter needs its base
            # model. So keep it if it is a name on the Hub.
            cleaned[BASE_MODEL_KEY] = (
                parsed[BASE_MODEL_KEY] if is_hub_name(str(parsed[BASE_MODEL_KEY])) else None
            )
        # A file that had nothing to remove keeps its exact text.
        return text if cleaned == parsed else json.dumps(cleaned, indent=2) + "\n"
    except (ValueError, RecursionError, msgspec.MsgspecError) as error:
        raise WireError("malformed", f"{path[:80]!r} is invalid: {error}") from error


def _without_unsafe_keys(parsed: Any) -> Any:
    """A copy of a JSON value without the keys that name code or paths, at any depth."""
    if isinstance(parsed, dict):
        return {
            key: _without_unsafe_keys(value)
            for key, value in parsed.items()
            # If the value is a number, the key is a vocabulary word or a label.
            if type(value) is int or not (key in CODE_KEYS or key.endswith(PATH_SUFFIXES))
        }
    return [_without_unsafe_keys(item) for item in parsed] if isinstance(parsed, list) else parsed


def _without_unknown_strings(arguments: dict[str, Any]) -> dict[str, Any]:
    """A constructor's arguments, without those that have a string under an unknown key."""
    return {
        key: value
        for key, value in arguments.items()
        # If its JSON has no quotation mark, a value has no string anywhere inside it.
        if _STRING_KEYS.fullmatch(key) or '"' not in json.dumps(value)
    }


def _is_valid_folder(name: str) -> bool:
    """Whether this is empty, or a sentence-transformers subfolder such as `1_Pooling`."""
    return not name or _FOLDER.fullmatch(name) is not None
