"""Reads the tokenizer that `data.tokenizer` names: a tokenizer.json, a model's folder, or a model of the Hub."""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import tokenizers

from checkpoint.storage.urls import local_path, open_place
from orchestrator.data.config import TEMPLATE_ENDINGS, is_hub_name
from orchestrator.data.corpus.encodings import as_utf8
from orchestrator.data.corpus.files import read_whole, readable
from orchestrator.data.corpus.formats import check_pointer
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.tokens.tokenizer import (
    DEFINITION_FILE,
    SETTINGS_FILE,
    TOOL_TEMPLATE,
    SubwordTokenizer,
    fingerprint_of,
)
from sharding.pretrained.hub import CONFIG, PretrainedError, model_file

ReadFile = Callable[[str], bytes | None]
"""Name of a model's file -> its content, or None if the model lacks it."""

_KEPT_SETTINGS = ("model_max_length", "clean_up_tokenization_spaces", "padding_side", TOOL_TEMPLATE)
_HAS_MODEL = re.compile(r'"model"\s*:\s*\{')
_CONVERT = (
    "name a model that has one, or write it with transformers: "
    "AutoTokenizer.from_pretrained(MODEL).save_pretrained(FOLDER)"
)
_OTHER_FILES = {
    r"vocab\.\w+|encoder\.json|merges\.txt|.*\.tiktoken": "only a vocabulary, ",
    r".*\.(model|spm)": "a model of SentencePiece, ",
    r".*config\.json|special_tokens_map\.json": "a file of settings, ",
}


@dataclass(frozen=True)
class TokenizerFiles:
    """A tokenizer before it is parsed, which takes a second with a large vocabulary."""

    name: str
    """Its source, for error messages."""
    definition: str
    """Content of tokenizer.json."""
    settings: dict[str, Any]
    """Special tokens and chat template, with the keys of tokenizer_config.json; empty without a model."""
    former: str = ""
    """The definition that earlier releases made of the same files, if it is another. Its ids mean the same."""
    templates: Mapping[str, str] = field(default_factory=dict)
    """All chat templates of the model, by name."""

    def as_run_has_it(self, fingerprint: str) -> TokenizerFiles:
        """Return the `former` tokenizer if it has this fingerprint, and else the present one."""
        is_former = self.former and fingerprint and fingerprint_of(self.former) == fingerprint
        return replace(self, definition=self.former) if is_former else self

    def identity(self) -> str:
        """Return a hash of the content."""
        return digest("file", self.definition, json.dumps(self.settings, sort_keys=True))

    def parse(self) -> SubwordTokenizer:
        """Return the tokenizer. Raises DataError when the definition is invalid."""
        return SubwordTokenizer(self.definition, self.name, self.settings)


def read_tokenizer(source: str, revision: str = "") -> TokenizerFiles:
    """Read the files of a tokenizer, and no other file of its model. Raises DataError."""
    if is_hub_name(source):
        return model_tokenizer(source, lambda name: _hub_file(source, revision, name))
    if not source.lower().endswith(".json") and _is_model_folder(source):
        return model_tokenizer(source, lambda name: _folder_file(source, name))
    if (path := local_path(source)) is not None and os.path.isdir(path):
        return model_tokenizer(source, lambda name: _folder_file(source, name))
    try:
        content = read_whole(source)
    except DataError as error:
        raise DataError(
            f"data.tokenizer '{source}' is neither 'bytes' nor 'bpe' nor a tokenizer.json, a model's folder or "
            f"OWNER/MODEL of the Hub: {error}"
        ) from error
    return TokenizerFiles(source, _definition(source, content), {})


def _definition(source: str, content: bytes) -> str:
    """Return the text of a tokenizer.json. Raises DataError for the files that are taken for one."""
    check_pointer(content, f"data.tokenizer '{source}'")
    text = _text(content)
    if _HAS_MODEL.search(text):
        return text
    folder, _, name = source.rpartition("/")
    mend = _CONVERT
    if folder and name != DEFINITION_FILE and _exists(folder, DEFINITION_FILE):
        mend = f"name its folder, which has one: data.tokenizer={folder}"
    kind = next((kind for names, kind in _OTHER_FILES.items() if re.fullmatch(names, name.lower())), "")
    raise DataError(f"data.tokenizer '{source}' is {kind}not a valid {DEFINITION_FILE}; {mend}.")


def _hub_file(source: str, revision: str, name: str) -> bytes | None:
    try:
        path = model_file(source, revision, name)
    except PretrainedError as error:
        raise DataError(f"data.tokenizer: {error}") from error
    with readable(f"{name} of data.tokenizer '{source}'"):
        return None if path is None else path.read_bytes()


def _is_model_folder(source: str) -> bool:
    if (path := local_path(source)) is not None and not os.path.isdir(path):
        return False
    return any(_exists(source, name) for name in (DEFINITION_FILE, SETTINGS_FILE, CONFIG))


def _exists(folder: str, name: str) -> bool:
    with readable(f"data.tokenizer '{folder}'"):
        files, path = open_place(f"{folder.rstrip('/')}/{name}")
        return bool(files.isfile(path))


def _folder_file(folder: str, name: str) -> bytes | None:
    return read_whole(f"{folder.rstrip('/')}/{name}") if _exists(folder, name) else None


def model_tokenizer(source: str, read: ReadFile) -> TokenizerFiles:
    """Return the tokenizer of a model, from the several files that transformers reads. Raises DataError."""
    definition = read(DEFINITION_FILE)
    if definition is None:
        raise DataError(f"data.tokenizer '{source}' has no {DEFINITION_FILE}; {_CONVERT}.")
    check_pointer(definition, f"{DEFINITION_FILE} of data.tokenizer '{source}'")
    config = _json_object(source, SETTINGS_FILE, read)
    # Newer versions of transformers write `added_tokens_decoder`, and then ignore the older file.
    older = {} if "added_tokens_decoder" in config else _json_object(source, "special_tokens_map.json", read)
    settings = {key: config[key] for key in _KEPT_SETTINGS if key in config}
    settings |= _special_tokens(config | older)
    templates = _templates(source, config, read)
    if template := templates.get("default", next(iter(templates.values())) if len(templates) == 1 else ""):
        settings["chat_template"] = template
    if templates.get("tool_use", template) != template:
        settings[TOOL_TEMPLATE] = templates["tool_use"]
    former = _as_its_class_splits(source, _text(definition), config, read)
    is_llama = str(config.get("tokenizer_class")).startswith("Llama")
    own = _with_declared_tokens(former if is_llama else _text(definition), config)
    return TokenizerFiles(source, own, settings, "" if own == former else former, templates)


def _with_declared_tokens(definition: str, config: dict[str, Any]) -> str:
    """Return a tokenizer.json with the tokens that only tokenizer_config.json declares, as transformers adds them."""
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
    try:
        declared = [
            one for _, one in sorted(config.get("added_tokens_decoder", {}).items(), key=lambda one: int(one[0]))
        ]
        for key in ("additional_special_tokens", "extra_special_tokens"):
            names = config[key] if isinstance(config.get(key), list) else []
            declared += [{"content": name, "special": True} for name in names if isinstance(name, str)]
        known = {one["content"] for one in json.loads(definition).get("added_tokens") or ()} if declared else set()
        new = [one for one in declared if one["content"] not in known]
        if not new:
            return definition
        library: Any = tokenizers.Tokenizer.from_str(definition)
        for one in new:
            library.add_tokens([tokenizers.AddedToken(one["content"], **{key: bool(one.get(key)) for key in flags})])
    except Exception:  # the library raises plain Exception; parsing the definition will say what is wrong with it
        return definition
    return str(library.to_str())


def with_template(files: TokenizerFiles, choice: str) -> TokenizerFiles:
    """Return a tokenizer with the template that `data.chat_template` names. Raises DataError."""
    if not choice:
        if files.templates and "chat_template" not in files.settings:
            raise DataError(
                f"data.tokenizer '{files.name}' has no chat template named 'default'; set data.chat_template to one of "
                f"{', '.join(files.templates)}."
            )
        return files
    chosen = {"chat_template": files.templates[choice]} if choice in files.templates else _read_template(choice)
    kept = {key: value for key, value in files.settings.items() if key not in ("chat_template", TOOL_TEMPLATE)}
    return replace(files, settings=kept | chosen)


def _read_template(source: str) -> dict[str, str]:
    problem, path = "it has none", local_path(source)
    try:
        if source.endswith(TEMPLATE_ENDINGS) or (path is not None and os.path.isfile(path)):
            content = read_whole(source)
            config = _json_object(source, "the file", lambda _: content) if source.endswith(".json") else {}
            files = {} if config else {"chat_template.jinja": content}
            found = _templates(source, config, files.get)
        else:
            found = dict(read_tokenizer(source).templates)
        if "messages" in found.get("default", ""):
            return {"chat_template": found["default"]} | (
                {TOOL_TEMPLATE: found["tool_use"]} if "tool_use" in found else {}
            )
    except DataError as error:
        problem = str(error).removeprefix("data.tokenizer").strip(" :.")
    raise DataError(f"data.chat_template={source[:200]} must be a file or a model with a chat template, but {problem}.")


def _json_object(source: str, name: str, read: ReadFile) -> dict[str, Any]:
    try:
        found = json.loads(read(name) or b"{}")
    except (json.JSONDecodeError, UnicodeDecodeError) as error:
        raise DataError(f"{name} of data.tokenizer '{source}' is not valid JSON ({error}); repair it.") from error
    if not isinstance(found, dict):
        raise DataError(f"{name} of data.tokenizer '{source}' is no JSON object; repair it.")
    return found


def _special_tokens(config: dict[str, Any]) -> dict[str, str]:
    """Return `eos_token` and the like. Each is given as text, or as an object with `content`."""
    named = {key: value for key, value in config.items() if key.endswith("_token")}
    texts = {key: value.get("content") if isinstance(value, dict) else value for key, value in named.items()}
    return {key: text for key, text in texts.items() if text and isinstance(text, str)}


def _templates(source: str, config: dict[str, Any], read: ReadFile) -> dict[str, str]:
    """Return a model's chat templates by name. Files go before tokenizer_config.json."""
    if default := read("chat_template.jinja"):
        files = {"default": default, "tool_use": read("additional_chat_templates/tool_use.jinja")}
        return {name: _text(content).replace("\r\n", "\n") for name, content in files.items() if content}
    found = config.get("chat_template") or {}
    if isinstance(found, list):
        found = {str(one.get("name")): one.get("template") for one in found if isinstance(one, dict)}
    named = found if isinstance(found, dict) else {"default": found}
    if not all(isinstance(one, str) for one in named.values()):
        raise DataError(f"{SETTINGS_FILE} of data.tokenizer '{source}' has a chat template that is no text; repair it.")
    return named


def _as_its_class_splits(source: str, definition: str, config: dict[str, Any], read: ReadFile) -> str:
    """Return a tokenizer.json that splits text as transformers 5 does, where that overrides the model's file.

    Llama 2's file puts a space after every special token, and `LlamaTokenizer` does not unless `legacy` is set.
    SmolLM2's splits at digits first, and `GPT2Tokenizer` does not, which changes the spaces before a number. The model
    knows its own file better, so only earlier releases have used that result.
    """
    kind = str(config.get("tokenizer_class")).removesuffix("Fast")
    try:
        parsed = json.loads(definition) if kind in ("LlamaTokenizer", "GPT2Tokenizer") else {}
        part, steps = ("normalizer", "normalizers") if kind == "LlamaTokenizer" else ("pre_tokenizer", "pretokenizers")
        types = [step["type"] for step in parsed[part][steps]]
    except (ValueError, KeyError, TypeError):
        return definition
    if types == ["Digits", "ByteLevel"]:
        parsed[part] = parsed[part][steps][1]
    elif types == ["Prepend", "Replace"] and _json_object(source, CONFIG, read).get("model_type") != "mistral":
        scheme = "never" if config.get("add_prefix_space") is False else "always" if config.get("legacy") else "first"
        spaces = {"type": "Metaspace", "replacement": "\u2581", "prepend_scheme": scheme, "split": False}
        parsed |= {"normalizer": None, "pre_tokenizer": spaces}
    else:
        return definition
    return json.dumps(parsed, ensure_ascii=False)


def _text(content: bytes) -> str:
    return as_utf8(io.BytesIO(content)).read().decode("utf-8", "replace")
