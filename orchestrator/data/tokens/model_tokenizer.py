"""Reads the tokenizer that `data.tokenizer` names: a tokenizer.json, a model's folder, or a model of the Hub.

transformers spreads a tokenizer over several files: tokenizer.json (the *definition*), tokenizer_config.json, two older
lists of tokens, and the chat templates. This file merges them as transformers does, without importing it. It also
computes the definitions that a stored run may have instead, so that it keeps its tokens; see `migrations/`.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import product
from typing import Any

import tokenizers

from checkpoint.storage.urls import local_path, open_place
from orchestrator.data.config import TEMPLATE_ENDINGS, is_hub_name
from orchestrator.data.corpus.files import MAX_WHOLE, read_whole, readable
from orchestrator.data.digest import digest
from orchestrator.data.errors import DataError
from orchestrator.data.formats.encodings import decoded
from orchestrator.data.formats.formats import check_pointer
from orchestrator.data.tokens.migrations.definitions import EarlierDefinitions
from orchestrator.data.tokens.migrations.splitting import as_its_class_splits
from orchestrator.data.tokens.tokenizer import (
    DEFINITION_FILE,
    DOCUMENT_START,
    FURTHER_TEMPLATES,
    SETTINGS_FILE,
    TEXT_BEGINNING,
    TOOL_TEMPLATE,
    SubwordTokenizer,
    fingerprint_of,
)
from sharding.pretrained.hub import CONFIG, MAX_JSON_BYTES, PretrainedError, folder_names, model_file
from sharding.pretrained.wrong_files import WrongFileError, read_small_file

ReadFile = Callable[[str], bytes | None]
"""Name of a model's file -> its content, or None if the model lacks it."""

SENTENCEPIECE_FILE = "tokenizer.model"
MAX_TEMPLATE = 1 << 20
"""The maximum size of a template, in bytes. The longest templates of real models have about 30 kB."""
_TEMPLATE_FOLDER = "additional_chat_templates"
_NAMED_TOKENS = tuple(f"{kind}_token" for kind in ("bos", "eos", "unk", "sep", "pad", "cls", "mask"))
"""The named special tokens, in the order in which transformers adds them."""
_KEPT_SETTINGS = (
    "model_max_length",
    "clean_up_tokenization_spaces",
    "padding_side",
    TOOL_TEMPLATE,
    FURTHER_TEMPLATES,
    DOCUMENT_START,
    TEXT_BEGINNING,
)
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
    """The tokenizer's source, for error messages."""
    definition: str
    """Content of tokenizer.json."""
    settings: dict[str, Any]
    """Special tokens and chat template, with the keys of tokenizer_config.json; empty without a model."""
    templates: Mapping[str, str] = field(default_factory=dict)
    """All chat templates of the model, by name."""
    earlier: EarlierDefinitions = field(default_factory=EarlierDefinitions)
    """The other definitions that a stored run may have made of the same files."""

    def as_run_has_it(self, fingerprint: str) -> TokenizerFiles:
        """Return the files with the definition that has a run's stored fingerprint, and else as they are."""
        if not fingerprint:
            return self
        for definition in self.earlier.all():
            if fingerprint_of(definition) == fingerprint:
                return replace(self, definition=definition)
        return self

    def identity(self) -> str:
        """Return a hash of the content."""
        return digest("file", self.definition, json.dumps(self.settings, sort_keys=True))

    def parse(self) -> SubwordTokenizer:
        """Return the tokenizer. Raises DataError when the definition is invalid."""
        return SubwordTokenizer(self.definition, self.name, self.settings)


def read_tokenizer(source: str, revision: str = "") -> TokenizerFiles:
    """Read the files of a tokenizer, and no other file of its model. Raises DataError."""
    if is_hub_name(source):
        further = partial(folder_names, source, revision, _TEMPLATE_FOLDER)
        return model_tokenizer(source, partial(_hub_file, source, revision), further)
    path = local_path(source)
    if (not source.lower().endswith(".json") and _is_model_folder(source)) or (path and os.path.isdir(path)):
        return model_tokenizer(source, partial(_folder_file, source), partial(_further_files, source))
    try:
        content = read_whole(source)
    except DataError as error:
        if isinstance(error.__cause__, WrongFileError):
            raise _no_definition(source, f"{error.__cause__}, ") from None
        raise DataError(
            f"data.tokenizer '{source}' is neither 'bytes' nor 'bpe' nor a tokenizer.json, a model's folder or "
            f"OWNER/MODEL of the Hub: {error}"
        ) from error
    return TokenizerFiles(source, _definition(source, content), {})


def sentencepiece_file(source: str, revision: str, definition: str) -> bytes | None:
    """Return the tokenizer.model beside a tokenizer.json that was made of one. llama.cpp's converter needs it."""
    if source in ("bytes", "bpe") or not ("\u2581" in definition or "\\u2581" in definition):
        return None
    with contextlib.suppress(DataError):
        if is_hub_name(source):
            return _hub_file(source, revision, SENTENCEPIECE_FILE)
        return _folder_file(source.removesuffix(DEFINITION_FILE) or ".", SENTENCEPIECE_FILE)
    return None


def _definition(source: str, content: bytes) -> str:
    """Return the text of a tokenizer.json. Raises DataError for other files that users mistake for one."""
    check_pointer(content, f"data.tokenizer '{source}'")
    text = decoded(content)
    if _HAS_MODEL.search(text):
        return text
    name = source.rpartition("/")[2].lower()
    kind = next((kind for names, kind in _OTHER_FILES.items() if re.fullmatch(names, name)), "")
    raise _no_definition(source, f"is {kind}")


def _no_definition(source: str, what: str) -> DataError:
    folder, _, name = source.rpartition("/")
    advice = _CONVERT
    if folder and name != DEFINITION_FILE and _exists(folder, DEFINITION_FILE):
        advice = f"name its folder, which has one: data.tokenizer={folder}"
    return DataError(f"data.tokenizer '{source}' {what}not a valid {DEFINITION_FILE}; {advice}.")


def _limit(name: str) -> int:
    """Return the bytes that a file of a model may have."""
    if name in (DEFINITION_FILE, SENTENCEPIECE_FILE):
        return MAX_WHOLE
    return MAX_JSON_BYTES if name.endswith(".json") else MAX_TEMPLATE


def _hub_file(source: str, revision: str, name: str) -> bytes | None:
    try:
        path = model_file(source, revision, name)
    except PretrainedError as error:
        raise DataError(f"data.tokenizer: {error}") from error
    with readable(f"{name} of data.tokenizer '{source}'"):
        try:
            return None if path is None else read_small_file(path, _limit(name))
        except WrongFileError as error:
            raise DataError(f"{name} of data.tokenizer '{source}' {error}.") from None


def _is_model_folder(source: str) -> bool:
    if (path := local_path(source)) is not None and not os.path.isdir(path):
        return False
    return any(_exists(source, name) for name in (DEFINITION_FILE, SETTINGS_FILE, CONFIG))


def _exists(folder: str, name: str) -> bool:
    with readable(f"data.tokenizer '{folder}'"):
        files, path = open_place(f"{folder.rstrip('/')}/{name}")
        return bool(files.isfile(path))


def _folder_file(folder: str, name: str) -> bytes | None:
    return read_whole(f"{folder.rstrip('/')}/{name}", _limit(name)) if _exists(folder, name) else None


def _further_files(folder: str) -> list[str]:
    with readable(f"data.tokenizer '{folder}'"):
        files, path = open_place(f"{folder.rstrip('/')}/{_TEMPLATE_FOLDER}")
        return [entry.rpartition("/")[2] for entry in files.ls(path, detail=False)] if files.isdir(path) else []


def model_tokenizer(source: str, read: ReadFile, further: Callable[[], Sequence[str]] = tuple) -> TokenizerFiles:
    """Return the tokenizer of a model, from the several files that transformers reads. Raises DataError.

    `further` returns the names of the files in the model's folder of further templates.
    """
    definition = read(DEFINITION_FILE)
    if definition is None:
        raise DataError(f"data.tokenizer '{source}' has no {DEFINITION_FILE}; {_CONVERT}.")
    check_pointer(definition, f"{DEFINITION_FILE} of data.tokenizer '{source}'")
    config = _json_object(source, SETTINGS_FILE, read)
    # Newer versions of transformers write `added_tokens_decoder`, and then ignore the older file.
    older = {} if "added_tokens_decoder" in config else _json_object(source, "special_tokens_map.json", read)
    numbered = {} if "added_tokens_decoder" in config else _json_object(source, "added_tokens.json", read)
    settings = {key: config[key] for key in _KEPT_SETTINGS if key in config}
    settings |= _special_tokens(config | older)
    templates = _templates(source, config, read, further)
    only_template = next(iter(templates.values())) if len(templates) == 1 else ""
    if template := templates.get("default", only_template):
        settings["chat_template"] = template
    if templates.get("tool_use", template) != template:
        settings[TOOL_TEMPLATE] = templates["tool_use"]
    if others := {name: text for name, text in templates.items() if name not in ("default", "tool_use")}:
        settings[FURTHER_TEMPLATES] = others
    # Up to three definitions result. `current` has all tokens that any file declares. A stored run may instead have
    # `listed`, with only the tokens that tokenizer_config.json lists, or `split_by_class`, which splits text as the
    # tokenizer's class in transformers does. Only for Llama's classes does `current` build on that splitting.
    split_by_class = as_its_class_splits(
        decoded(definition), config, lambda: _json_object(source, CONFIG, read).get("model_type")
    )
    is_llama = str(config.get("tokenizer_class")).startswith("Llama")
    plain = split_by_class if is_llama else decoded(definition)
    listed = _with_tokens(plain, _listed_tokens(config))
    declared = _all_tokens(plain, config, older, numbered)
    current = listed if declared == _listed_tokens(config) else _with_tokens(plain, declared)
    earlier = EarlierDefinitions(
        split_by_class=split_by_class if split_by_class != current else "",
        with_fewer_tokens=listed if listed != current else "",
    )
    return TokenizerFiles(source, current, settings, templates, earlier)


def _listed_tokens(config: Mapping[str, Any]) -> list[Any]:
    """Return the tokens in the lists of tokenizer_config.json."""
    lists = (config.get(key) for key in ("additional_special_tokens", "extra_special_tokens"))
    names = (name for entries in lists if isinstance(entries, list) for name in entries if isinstance(name, str))
    return [*_by_id(config.get("added_tokens_decoder")), *({"content": name, "special": True} for name in names)]


def _by_id(tokens: object) -> list[Any]:
    """Return the values of a mapping from id to token, in the order of the ids; nothing for any other object."""
    numbered = tokens.items() if isinstance(tokens, dict) else ()
    return [
        token
        for _, token in sorted((pair for pair in numbered if str(pair[0]).isdecimal()), key=lambda pair: int(pair[0]))
    ]


def _all_tokens(definition: str, config: dict[str, Any], older: dict[str, Any], numbered: dict[str, Any]) -> list[Any]:
    """Return the tokens that any file beside tokenizer.json names, in the order in which transformers adds them.

    `config` is the content of tokenizer_config.json, `older` that of special_tokens_map.json, and `numbered` that of
    added_tokens.json.
    """
    both = config | older
    extra = both.get("extra_special_tokens")
    named = {key: both.get(key) for key in _NAMED_TOKENS} | {key: both[key] for key in both if key.endswith("_token")}
    single = [*named.values(), *(extra.values() if isinstance(extra, dict) else ())]
    # A word of the learned vocabulary has its id already, and documents are split as before.
    declared = [token for token in map(_as_special, single) if token and not _has_word(definition, token["content"])]
    for key, file in product(("additional_special_tokens", "extra_special_tokens"), (config, older)):
        declared += filter(None, map(_as_special, file[key] if isinstance(file.get(key), list) else ()))
    special = {token["content"] for token in declared}
    added = {
        id: {"content": name, "special": name in special, "normalized": name not in special}
        for name, id in numbered.items()
        if isinstance(id, int)
    }
    return [*_by_id(config.get("added_tokens_decoder")), *_by_id(added), *declared]


def _as_special(token: object) -> dict[str, Any] | None:
    """Return a token, given as text or as an object with `content`, as the object of a special token; None if empty."""
    entry = token if isinstance(token, dict) else {"content": token}
    return entry | {"special": True} if entry.get("content") and isinstance(entry["content"], str) else None


def _has_word(definition: str, word: str) -> bool:
    """Whether a tokenizer.json has a token. Searching for it in quotes is much quicker than parsing the file."""
    return any(json.dumps(word, ensure_ascii=is_ascii) in definition for is_ascii in (False, True))


def _with_tokens(definition: str, declared: list[Any]) -> str:
    """Return a tokenizer.json with those of these tokens that it has not added yet."""
    flags = dict.fromkeys(("single_word", "lstrip", "rstrip", "normalized", "special"), False)
    try:
        known = {token["content"] for token in json.loads(definition).get("added_tokens") or ()} if declared else set()
        new = [token for token in declared if token["content"] not in known]
        if not new:
            return definition
        library: Any = tokenizers.Tokenizer.from_str(definition)
        for token in new:
            library.add_tokens(
                [tokenizers.AddedToken(token["content"], **{key: bool(token.get(key)) for key in flags})]
            )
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
    """Return the settings with the template of a file or of another model. Raises DataError."""
    problem = "it has none"
    path = local_path(source)
    try:
        if source.endswith(TEMPLATE_ENDINGS) or (path is not None and os.path.isfile(path)):
            content = read_whole(source, MAX_JSON_BYTES if source.endswith(".json") else MAX_TEMPLATE)
            config = _json_object(source, "the file", lambda _: content) if source.endswith(".json") else {}
            files = {} if config else {"chat_template.jinja": content}
            templates = _templates(source, config, files.get)
        else:
            templates = dict(read_tokenizer(source).templates)
        if "messages" in templates.get("default", ""):
            return {"chat_template": templates["default"]} | (
                {TOOL_TEMPLATE: templates["tool_use"]} if "tool_use" in templates else {}
            )
    except DataError as error:
        problem = str(error).removeprefix("data.tokenizer").strip(" :.")
    raise DataError(f"data.chat_template={source[:200]} must be a file or a model with a chat template, but {problem}.")


def _json_object(source: str, name: str, read: ReadFile) -> dict[str, Any]:
    try:
        content = json.loads(read(name) or b"{}")
    except (json.JSONDecodeError, UnicodeDecodeError) as error:
        raise DataError(f"{name} of data.tokenizer '{source}' is not valid JSON ({error}); repair it.") from error
    if not isinstance(content, dict):
        raise DataError(f"{name} of data.tokenizer '{source}' is no JSON object; repair it.")
    return content


def _special_tokens(config: dict[str, Any]) -> dict[str, str]:
    """Return `eos_token` and the like. Each is given as text, or as an object with `content`."""
    named = {key: value for key, value in config.items() if key.endswith("_token")}
    texts = {key: value.get("content") if isinstance(value, dict) else value for key, value in named.items()}
    return {key: text for key, text in texts.items() if text and isinstance(text, str)}


def _templates(
    source: str, config: dict[str, Any], read: ReadFile, further: Callable[[], Sequence[str]] = tuple
) -> dict[str, str]:
    """Return a model's chat templates by name. Files go before tokenizer_config.json."""
    if default := read("chat_template.jinja"):
        names = sorted({"tool_use", *(name.removesuffix(".jinja") for name in further() if name.endswith(".jinja"))})
        files = {name: read(f"{_TEMPLATE_FOLDER}/{name}.jinja") for name in names}
        named = {"default": default} | {name: content for name, content in files.items() if content}
        return {name: decoded(content).replace("\r\n", "\n") for name, content in named.items()}
    stated = config.get("chat_template") or {}
    if isinstance(stated, list):
        stated = {str(entry.get("name")): entry.get("template") for entry in stated if isinstance(entry, dict)}
    texts = stated if isinstance(stated, dict) else {"default": stated}
    if not all(isinstance(text, str) for text in texts.values()):
        raise DataError(f"{SETTINGS_FILE} of data.tokenizer '{source}' has a chat template that is no text; repair it.")
    return texts
