"""Opens one source as token ids, whichever form it has.

`open_ids` tries in this order: a copy that the run has kept (`kept_tokens.py`), the shards of `tessera tokenize`, other
trainers' files of ids, and last text or rows, which are tokenised into this machine's cache.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace

from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.bin_files import BinFiles
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.errors import DataError, no_columns
from orchestrator.data.notes import Notes
from orchestrator.data.rows.documents import TokenRow
from orchestrator.data.stored.bin_ids import open_bin_ids, open_files
from orchestrator.data.stored.given_ids import stands_for_numbers, tokenizer_of_ids
from orchestrator.data.stored.kept_tokens import find_kept, kept_name, kept_without_copies
from orchestrator.data.stored.shards import Shards, find_shards
from orchestrator.data.tokens.tokenised import Tokenised, TokenizerChoice, tokenise, tokenise_like, without_copies
from orchestrator.data.tokens.tokenizer import Tokenizer

CorpusIds = Tokenised | Shards


def open_ids(
    config: DataConfig,
    on_build: Callable[[], None] = lambda: None,
    adds_ends: bool = True,
    columns: tuple[str, ...] = (),
) -> CorpusIds:
    """Return the ids of `config.source`, with these columns of its rows. Raises DataError.

    `on_build` is called before work that may take long. `adds_ends` is that of `bin_ids.open_files`.
    """
    source = f"data.source '{config.source}'"
    if (kept := find_kept(config)) is not None:
        if lacking := [name for name in columns if name not in (column.type.name for column in kept.columns)]:
            raise DataError(f"the kept tokens of {source} lack the column '{lacking[0]}'; go on with the earlier loss.")
        return kept
    if (shards := find_shards(config.source)) is not None:
        if columns:
            raise no_columns(source, columns, "token shards")
        return shards
    if columns and config.join_rows:
        raise DataError(
            f"The loss asks for the column '{columns[0]}', which joined rows lack; leave data.join_rows out."
        )
    notes = Notes()
    corpus = open_corpus(config, notes, columns)
    if isinstance(corpus, BinFiles):
        if columns:
            raise no_columns(source, columns, "one sequence of token ids")
        return open_bin_ids(corpus, config, notes, adds_ends)
    if stands_for_numbers(config) and isinstance(next(iter(open_corpus(config)), None), TokenRow):
        return tokenise_like(tokenizer_of_ids(config), config, on_build, columns)
    return tokenise(corpus, notes, config, on_build, columns)


def gets_added_ends(config: DataConfig) -> bool:
    """Whether a source, or `data.validation`, has token ids to which the ends of their documents are added."""
    if config.tokenizer in ("bytes", "bpe"):
        return False
    sources = [source for source, _ in config.sources()]
    sources += [replace(config, source=config.validation, mix=[])] if config.validation else []
    for source in sources:
        with suppress(DataError):  # opening the source says what is wrong with it
            if find_shards(source.source) is None and isinstance(corpus := open_corpus(source), BinFiles):
                files = open_files(corpus, source, tokenizer_of_ids(source), Notes())
                if any(file.added_end is not None for file in files):
                    return True
    return False


def leaving_out_copies(corpus: CorpusIds, config: DataConfig) -> Callable[[], CorpusIds] | None:
    """Return a function that opens the corpus with only the first of equal documents; None if that is not possible."""
    if isinstance(corpus, Shards):
        return corpus.without_copies if corpus.manifest.without_copies else None
    if corpus.columns:  # equal texts may have other values, none of which may be lost
        return None
    if config.kept_tokens and corpus.key == kept_name(config):  # its source may be another one by now
        once = kept_without_copies(corpus, config)
        return None if once is None else lambda: once
    return None if corpus.record.has_given_ids else lambda: without_copies(corpus, config)


def checked_tokenizer(corpus: CorpusIds, config: DataConfig) -> Tokenizer:
    """Return the tokenizer of a run. Raises DataError if the settings name another one than that of its shards."""
    if not isinstance(corpus, Shards) or config.tokenizer == "bytes":
        return corpus.tokenizer
    config = replace(config, tokenizer_hash=corpus.tokenizer_hash)
    if config.tokenizer == "bpe":
        if corpus.manifest.tokenizer_choice.startswith("bpe "):
            return corpus.tokenizer
    elif (named := TokenizerChoice(config).make(())).fingerprint == corpus.tokenizer_hash:
        return named if named.settings and not corpus.record.conversations else corpus.tokenizer
    raise DataError(
        f"data.source '{config.source}' has shards of another tokenizer than data.tokenizer={config.tokenizer}; use "
        "theirs by leaving that setting out, or write new shards with it."
    )
