"""Saves a run's tokenizer beside its checkpoints. Without it, nobody could use the model or train it on other text.

A run calls `save_tokenizer` when it claims its store. Small marker files, named by the fingerprint (hash) of the run's
data, also record whether the model can chat. It can if it was trained on conversations. It cannot if its chat template
is only *borrowed*: a base model was given the tokenizer of a chat model.

    tokenizer.json, tokenizer_config.json        the tokenizer of the store's newest run
    tokenizer.1.json, tokenizer_config.1.json    an earlier, different one, and so on with 2
    tokenizer-HASH.model                         a new model's file of SentencePiece, for llama.cpp
    conversations-FINGERPRINT.jinja              marker: the model can chat, and has learned this template
    borrowed-template-FINGERPRINT.txt            marker: the template is only borrowed
"""

from __future__ import annotations

import itertools
import json
from dataclasses import replace

from checkpoint.format.errors import CheckpointError, StoreError
from checkpoint.load import load_manifest
from checkpoint.storage.store import Store
from orchestrator.config.run_config import RunConfig
from orchestrator.data.config import NO_CORPUS, DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.samples.source import OpenTokens
from orchestrator.data.tokens.chat_template import template_source
from orchestrator.data.tokens.model_tokenizer import read_tokenizer, sentencepiece_file
from orchestrator.data.tokens.tokenised import named_tokenizer
from orchestrator.data.tokens.tokenizer import DEFINITION_FILE, SETTINGS_FILE, ByteTokenizer, Tokenizer

FILE = DEFINITION_FILE
MAX_BYTES = 1 << 30
"""The maximum size of a tokenizer's file. Those of large vocabularies have about 30 MB."""


def save_tokenizer(store: Store, config: RunConfig) -> None:
    """Write the run's tokenizer to its store; that of bytes has no file. Raises StoreError, DataError.

    A model's tokenizer has a second file, with its special tokens and chat template. A folder may have another
    tokenizer already: its files get a number then. Conversations leave the template that they were written with.
    """
    if config.data.source == NO_CORPUS or (config.data.tokenizer == "bytes" and not config.data.fingerprint):
        return
    # A live source has no rows yet, so only a resumed checkpoint can show that the model has seen conversations.
    if config.data.is_live:
        tokenizer = named_tokenizer(config.data)
        fingerprint = config.data.fingerprint
        has_conversations = config.checkpoint.resumed is not None and had_conversations(*_resumed_data(config))
    else:
        tokens = OpenTokens(config.data, config.train)()
        tokenizer = tokens.tokenizer
        fingerprint = tokens.fingerprint
        has_conversations = tokens.description.conversations is not None
    if has_conversations or resumes_a_chat_model(config, tokenizer):
        store.put(_template_file(fingerprint), template_source(tokenizer.as_subwords()).encode())
    elif borrows_template(config, tokenizer):
        store.put(_borrowed_file(fingerprint), b"The model has never seen its tokenizer's chat template.\n")
    if isinstance(tokenizer, ByteTokenizer):
        return
    wanted = {FILE: tokenizer.dump().encode()}
    if tokenizer.settings:
        wanted[SETTINGS_FILE] = json.dumps(dict(tokenizer.settings), indent=2, sort_keys=True).encode()
    present = stored_files(store, 0)
    if present and present != wanted:
        number = next(number for number in itertools.count(1) if not stored_files(store, number))
        for name, content in present.items():
            store.put(_numbered(name, number), content)
        store.delete(present.keys() - wanted.keys())
    for name, content in wanted.items():
        store.put(name, content)
    if not config.model.is_pretrained and (pieces := sentencepiece_of(config.data, tokenizer)):
        store.put(_sentencepiece_name(tokenizer), pieces)


def sentencepiece_of(data: DataConfig, tokenizer: Tokenizer, store: Store | None = None) -> bytes | None:
    """Return a run's tokenizer.model: from its store, from `data.tokenizer`, or from its shards."""
    if store is not None and store.exists(_sentencepiece_name(tokenizer)):
        return store.read(_sentencepiece_name(tokenizer), 0, MAX_BYTES)
    if data.tokenizer not in ("bytes", "bpe"):
        return sentencepiece_file(data.tokenizer, data.tokenizer_revision, tokenizer.dump())
    places = (f"{entry.source.rstrip('/')}/{FILE}" for entry, _ in data.sources())
    return next(filter(None, (sentencepiece_file(place, "", tokenizer.dump()) for place in places)), None)


def _sentencepiece_name(tokenizer: Tokenizer) -> str:
    return f"tokenizer-{tokenizer.fingerprint}.model"


def had_conversations(store: Store, data: DataConfig) -> bool:
    """Whether the run with this section in its checkpoint has trained on conversations. Raises StoreError."""
    return data.fingerprint.isalnum() and store.exists(_template_file(data.fingerprint))


def resumes_a_chat_model(config: RunConfig, tokenizer: Tokenizer) -> bool:
    """Return whether the resumed model has learned this tokenizer's chat template in an earlier run.

    This is asked only of a new model, or of a pretrained one with another model's tokenizer. Raises StoreError.
    """
    if config.checkpoint.resumed is None or not tokenizer.settings.get("chat_template"):
        return False
    if config.model.is_pretrained and not _has_other_tokenizer(config):
        return False
    return had_conversations(*_resumed_data(config))


def borrows_template(config: RunConfig, tokenizer: Tokenizer) -> bool:
    """Whether a pretrained model without a chat template has the tokenizer of one with it. Raises StoreError.

    The first run decides that, and its checkpoints pass it on, so that no later one needs the model's files.
    """
    if not _has_other_tokenizer(config) or config.data.chat_template or not tokenizer.settings.get("chat_template"):
        return False
    if config.checkpoint.resumed is not None:
        return has_borrowed(*_resumed_data(config))
    try:
        return not read_tokenizer(config.model.pretrained, config.model.revision).templates
    except DataError:  # the weights came without a tokenizer, so the given one is theirs
        return False


def _has_other_tokenizer(config: RunConfig) -> bool:
    """Whether the run uses another tokenizer than that of its pretrained model or adapter.

    At a site that is told how its run starts, `data.tokenizer` may only name a copy of the pretrained model's own.
    """
    model = config.model
    if not config.site.chooses_start:
        return False
    return bool(model.pretrained) and config.data.tokenizer not in (model.pretrained, model.adapter)


def _resumed_data(config: RunConfig) -> tuple[Store, DataConfig]:
    """Return the store that a run resumes from, and its section `data` with the checkpoint's fingerprint."""
    resumed = config.checkpoint.resumed
    assert resumed is not None
    store = Store.open(config.checkpoint.resume)
    try:
        fingerprint = str(load_manifest(store, resumed).data_position.get("fingerprint"))
    except CheckpointError:  # a long run has deleted that checkpoint, but has written a marker of its own
        fingerprint = config.data.fingerprint
    return store, replace(config.data, fingerprint=fingerprint)


def has_borrowed(store: Store, data: DataConfig) -> bool:
    """Whether the run with this section in its checkpoint has noted `borrows_template`. Raises StoreError."""
    return data.fingerprint.isalnum() and store.exists(_borrowed_file(data.fingerprint))


def _borrowed_file(fingerprint: str) -> str:
    return f"borrowed-template-{fingerprint}.txt"


def _template_file(fingerprint: str) -> str:
    return f"conversations-{fingerprint}.jinja"


def stored_files(store: Store, number: int) -> dict[str, bytes]:
    """Return name -> content of the tokenizer with this number; 0 is the present one."""
    paths = {name: _numbered(name, number) for name in (FILE, SETTINGS_FILE)}
    return {name: store.read(path, 0, MAX_BYTES) for name, path in paths.items() if store.exists(path)}


def _numbered(name: str, number: int) -> str:
    return name.replace(".json", f".{number}.json") if number else name


def advice(store_url: str, tokenizer: str) -> str:
    """Return how to use the tokenizer of the checkpoints at a URL, whose run had this `data.tokenizer_hash`."""
    try:
        return f"set data.tokenizer={stored_tokenizer(store_url, tokenizer)}"
    except StoreError, DataError:
        return "use the same tokenizer"


def stored_tokenizer(store_url: str, tokenizer: str) -> str:
    """Return the `data.tokenizer` for the checkpoints at a URL, given its hash. Raises StoreError, DataError."""
    if tokenizer == "bytes":
        return tokenizer
    store = Store.open(store_url)
    if not store.exists(FILE):
        raise DataError("This machine has no copy of the tokenizer yet. It gets one while it takes part.")
    folder = store_url.rstrip("/")
    return folder if store.exists(SETTINGS_FILE) else f"{folder}/{FILE}"
