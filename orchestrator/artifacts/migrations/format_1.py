"""Reads a checkpoint in format 1, which has old settings, another kind of fingerprint, and no tokenizer.

The first release wrote this format. A *fingerprint* is the hash that identifies a run's data. To tell whether a resume
has the same data, this module computes the old hash again, exactly as that release did.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from checkpoint.format.manifest import Manifest
from checkpoint.format.migrations.version_1 import VERSION
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.config import NO_CORPUS, STANDARD_LIBRARY, DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.corpus.file_search import find_files
from orchestrator.data.digest import RunningDigest, digest
from orchestrator.data.formats.text import text_documents
from orchestrator.data.tokens.bpe import train_bpe
from orchestrator.data.tokens.id_store import dtype_for
from orchestrator.data.tokens.tokenised import cache_folder, open_tokenised
from orchestrator.data.tokens.tokenizer import Tokenizer
from orchestrator.migrations.setting_names import with_new_names

_computed: dict[tuple[str, str], str] = {}
"""Today's hashes of corpus and tokenizer -> the old one, which costs a pass over the corpus."""


def has_opaque_fingerprint(manifest: Manifest) -> bool:
    """Whether its fingerprint is a single hash, which cannot say whether tokens, samples or validation differ."""
    return manifest.version == VERSION


def keeps_position_in_any_corpus(manifest: Manifest) -> bool:
    """Whether a resume with other data goes on at the same sample, so that sites without the corpus agree on it."""
    return manifest.version == VERSION


def is_never_deleted(manifest: Manifest) -> bool:
    """Whether retention spares it, because the release that wrote it can read no later checkpoint."""
    return manifest.version == VERSION


def with_meant_settings(manifest: Manifest, stored: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
    """Return the sections of its config with today's names, and with what that release had no setting for."""
    if manifest.version != VERSION:
        return stored
    settings = with_new_names(stored) | {"codec": {"name": "dense"}}
    if settings.get("data", {}).get("tokenizer") == "bytes":
        settings["data"]["tokenizer_hash"] = "bytes"
    return settings


def has_fingerprint(data: DataConfig, seq_len: int, fingerprint: str) -> bool:
    """Whether the first release gave these data this fingerprint. A site without a corpus trusts the others."""
    return data.source == NO_CORPUS or _of_samples(_of_corpus(data), seq_len, data.holdout) == fingerprint


def is_given_fingerprint(config: RunConfig, expected: str) -> bool:
    """Whether `data.fingerprint` is that of these data in a config that the first release has stored."""
    is_given = expected == config.data.fingerprint and not config.data.tokenizer_hash
    return is_given and has_fingerprint(config.data, config.train.seq_len, expected)


def check_trained_tokenizer(manifest: Manifest, config: RunConfig, saved: Mapping[str, Any]) -> None:
    """Raise ConfigError unless `bpe` gives the vocabulary that it gave the run whose `data` section is `saved`."""
    if manifest.version != VERSION or not config.data.fingerprint:  # later formats store the tokenizer's hash
        return
    data = config.data
    seq_len = config.train.seq_len
    if not saved.get("tokenizer") == data.tokenizer == "bpe" or not (fingerprint := saved.get("fingerprint")):
        return
    data = dataclasses.replace(data, holdout=saved.get("holdout", data.holdout))
    if has_fingerprint(data, seq_len, fingerprint):
        return
    advice = "resume once with the checkpoint's corpus and data.vocab_size, which saves its tokenizer in checkpoint.url"
    if data.source != STANDARD_LIBRARY and not data.source.startswith("hf:"):
        tokenizer = train_bpe(_unchanged_text(data.source), data.vocab_size)
        if _of_samples(_of_tokens(_unchanged_text(data.source), tokenizer), seq_len, data.holdout) == fingerprint:
            path = cache_folder(data) / f"tokenizer-{tokenizer.fingerprint}.json"
            with atomic_write(path, 0o644) as file:
                file.write(tokenizer.dump().encode())
            advice = f"the checkpoint's run read line ends and encodings unchanged. Set data.tokenizer={path}"
    raise ConfigError(
        f"checkpoint.resume: data.tokenizer=bpe with data.source={data.source} is another tokenizer than that of the "
        f"checkpoint. Token ids would change their meaning: {advice}."
    )


def _unchanged_text(source: str) -> Iterator[bytes]:
    """Yield the documents of text files with their line ends and byte order marks, as that release read them."""
    file_system, files = find_files(source)
    for file in files:
        with file_system.open(file.path, "rb", compression="infer") as stream:
            yield from text_documents(stream)


def _of_corpus(data: DataConfig) -> str:
    """Return the old hash of the tokenized corpus, from the cache if possible."""
    corpus = open_tokenised(data)
    key = (corpus.record.fingerprint, corpus.tokenizer.fingerprint)
    if key not in _computed:
        _computed[key] = _of_tokens(map(bytes, open_corpus(data)), corpus.tokenizer)
    return _computed[key]


def _of_tokens(documents: Iterable[bytes], tokenizer: Tokenizer) -> str:
    """Hash the documents, the tokenizer and the resulting ids, as the first release did."""
    dtype = dtype_for(tokenizer.vocab_size)
    separator = b"" if tokenizer.separator is None else tokenizer.separator.to_bytes(dtype.itemsize, "little")
    content = RunningDigest()
    ids = RunningDigest()
    for document in documents:
        content.add(document)
        ids.add(tokenizer.encode(document).astype(dtype).tobytes() + separator)
    definition = tokenizer.dump()
    return digest(content.hex(), digest("subwords", definition) if definition else "bytes", ids.hex())


def _of_samples(corpus: str, seq_len: int, holdout: float) -> str:
    """Return the old fingerprint: the hash of the corpus, combined with how it is cut into samples."""
    return digest(corpus, f"{seq_len} {float(holdout)!r}")
