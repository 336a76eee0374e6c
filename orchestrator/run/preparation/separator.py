"""Decides `model.separator_id`: the token that ends a text, and at which `model.mask_documents` divides rows.

With those masks, a token attends only to its own document, so they need the token that really stands between the
documents. Tessera's own tokenising writes the tokenizer's separator. Ids from another program may have another one, or
none, so they are sampled (`document_ends.py`). A *divider* is a token that was found to end documents.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from orchestrator.config.run_config import ConfigError, RunConfig
from orchestrator.data.samples.corpus_tokens import CorpusTokens, MixedTokens
from orchestrator.data.samples.steered import sources_of
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer
from orchestrator.run.preparation.document_ends import DocumentEnds, document_ends

RARE = 20
"""Masks do next to nothing if only one in this many rows has the separator."""


def with_separator(config: RunConfig, separator: int | None, *, is_needed: bool = False) -> RunConfig:
    """Return the config with this separator, if it names none and needs one. Raises ConfigError.

    It needs one if it has `model.mask_documents`, or if the caller says `is_needed`.
    """
    model = config.model
    if model.separator_id >= 0 or not (model.mask_documents or is_needed):
        return config
    if separator is None:
        raise ConfigError(
            "model.mask_documents needs the token between documents, and these data show none: name its id in "
            "model.separator_id, or set model.mask_documents=false."
        )
    return replace(config, model=replace(model, separator_id=separator))


def with_found_separator(
    config: RunConfig, tokens: CorpusTokens | MixedTokens, *, has_begun: bool
) -> tuple[RunConfig, list[str]]:
    """Return the config with the token in which the documents end, and lines that say so.

    Raises ConfigError if no single token does, unless the user has chosen one or the training `has_begun`.
    """
    model = config.model
    tokenizer = tokens.tokenizer
    if model.separator_id >= tokenizer.vocab_size:  # the caller compares it with the model's vocabulary
        return config, []
    is_named = model.separator_id >= 0
    expected = model.separator_id if is_named else tokenizer.separator
    dividers: dict[int, str] = {}
    sampled = []
    for _, source in sources_of(tokens):
        corpus = source.corpus
        # Conversations are separate rows, and need no divider.
        if corpus.index is not None:
            continue
        if corpus.record.has_given_ids or (model.mask_documents and expected != corpus.separator):
            sampled.append(document_ends(corpus.ids, tokenizer, expected))
            dividers = sampled[-1].dividers | dividers
        elif corpus.separator is not None and not is_named:  # Tessera's own tokenising has written it
            dividers.setdefault(corpus.separator, "")
    lines = []
    if not is_named and len(dividers) == 1 and expected not in dividers:
        (expected,) = dividers
        config = with_separator(config, expected, is_needed=True)
        lines.append(f"The documents end in {_named(expected, tokenizer)}, so that ends what the model writes.")
    config = with_separator(config, expected)
    if expected is None:
        return config, lines
    is_absent = model.mask_documents and any(not ends.counts[expected] for ends in sampled)
    # Only the first fault is reported.
    for fault in _faults(config, expected, dividers, sampled, tokenizer):
        # A new training is refused, unless its user has named the separator and the masks find it in the data.
        if not has_begun and (is_absent or not is_named):
            raise ConfigError(f"{config.data.named}: {fault}.")
        return config, [*lines, f"Warning: {fault}."]
    return config, lines


def _faults(
    config: RunConfig, separator: int, dividers: dict[int, str], sampled: list[DocumentEnds], tokenizer: Tokenizer
) -> Iterator[str]:
    """Yield each reason why the separator does not divide all documents, with the remedy."""
    end = _named(separator, tokenizer)
    if dividers.keys() - {separator}:
        endings = (
            _named(divider, tokenizer) + (f" in {name}" if name else "") for divider, name in sorted(dividers.items())
        )
        yield (
            f"the documents end in {', '.join(endings)}, but the model would end a text only at {end}: tokenise all "
            "with the same end, or choose one in model.separator_id"
        )
    if not config.model.mask_documents:
        return
    remedy = "tokenise with it after each document, or set model.mask_documents=false"
    for ends in sampled:
        count = ends.counts[separator]
        if 2 * count < ends.documents:
            yield f"only {count:,} of {ends.documents:,} documents end in {end}, so masks do not divide them: {remedy}"
        elif not count or (not ends.documents and ends.tokens > RARE * config.train.seq_len * count):
            times = f"{count:,} time{'' if count == 1 else 's'}"
            yield f"{end} occurs {times} in {ends.tokens:,} tokens, so masks divide hardly any row: {remedy}"


def _named(token: int, tokenizer: Tokenizer) -> str:
    name = tokenizer.added.get(token) if isinstance(tokenizer, SubwordTokenizer) else None
    return f"id {token} ({name})" if name else f"id {token}"
