"""The fingerprint of a run's data, by which sites and participants compare what they train on.

It has 32 hexadecimal characters: 16 for the documents, 8 for their tokens and 8 for the division into samples. It is
computed from content alone, so paths, file times, machines and the versions of libraries do not change it.

Shards from format 2 on are the exception. They have a hash of their manifest in place of the first 24 characters, and
the manifest has the hashes of all blocks. The config hash includes the fingerprint, so whoever signs a run's first
decision signs each block.

    one source            | documents: 16           | tokens: 8 | samples: 8 |
    shards of format 2    | "m" + hash of the manifest: 24      | samples: 8 |

The first 24 characters alone are the fingerprint of a *corpus*. The last part covers `train.seq_len` and
`data.holdout`, and the `with_...` functions hash packing, order and validation into it. Comparing the parts one by one
tells a user what differs.
"""

from __future__ import annotations

from collections.abc import Sequence

from orchestrator.data.config import DataConfig
from orchestrator.data.digest import digest

# The positions at which the documents' part and the tokens' part of a fingerprint end.
_DOCUMENTS = 16
_TOKENS = 24
_OF_MANIFEST = "m"
"""The first character of a fingerprint that comes from a manifest. It is no hexadecimal digit, so no source whose
blocks are not checked can have it: a manifest of format 1 merely states its fingerprint."""


def manifest_fingerprint(manifest: str) -> str:
    """Return the first 24 characters of the fingerprint of shards from the hash of their manifest."""
    return (_OF_MANIFEST + manifest)[:_TOKENS]


def covers_blocks(fingerprint: str) -> bool:
    """Whether the fingerprint of one source is that of shards whose blocks are checked against it."""
    return fingerprint.startswith(_OF_MANIFEST)


def corpus_fingerprint(documents: str, tokens: str) -> str:
    """Return the first 24 characters of the fingerprint from the hashes of the documents and of their tokens."""
    return documents[:_DOCUMENTS] + tokens[: _TOKENS - _DOCUMENTS]


def data_fingerprint(corpus: str, seq_len: int, holdout: float) -> str:
    """Return the fingerprint of a corpus with this fingerprint that is divided into samples."""
    return corpus + digest(f"{seq_len} {float(holdout)!r}")[:8]


def mixed_fingerprint(parts: Sequence[tuple[str, str]]) -> str:
    """Return the fingerprint of a mix from the share and the fingerprint of each source."""
    documents = digest(*sorted(fingerprint[:_DOCUMENTS] for _, fingerprint in parts))
    tokens = digest(*sorted(fingerprint[:_TOKENS] for _, fingerprint in parts))
    return corpus_fingerprint(documents, tokens) + digest(*map(" ".join, parts))[:8]


def lesson_fingerprint(corpora: Sequence[str], form: str) -> str:
    """Return the fingerprint of a lesson from those of its corpora, in their order, and from its other settings."""
    documents = digest(*(corpus[:_DOCUMENTS] for corpus in corpora))
    return corpus_fingerprint(documents, digest(*corpora)) + digest("lesson", form)[:8]


def difference(own: str, other: str, *, has_validation: bool = False) -> str:
    """Return what two different fingerprints say about their data. `has_validation`: one covers `data.validation`."""
    if covers_blocks(own) != covers_blocks(other):
        return "shards have a fingerprint of their own, which differs from that of their text and of older shards"
    if covers_blocks(own) and own[:_TOKENS] != other[:_TOKENS]:
        return "the shards are other ones, or their manifest was changed"
    if own[:_DOCUMENTS] != other[:_DOCUMENTS]:
        return "the documents differ"
    if own[:_TOKENS] != other[:_TOKENS]:
        return "the documents are the same, but the tokenizers differ"
    if has_validation:
        return "the tokens to train on are the same, but data.validation or train.seq_len differ"
    return "the tokens are the same, but train.seq_len or data.holdout differ"


def has_same_samples(one: str, other: str) -> bool:
    """Whether two fingerprints are of the same tokens and samples, although their rows may have had another form."""
    return len(one) > _TOKENS and one[_DOCUMENTS:] == other[_DOCUMENTS:]


def has_other_ids(one: str, other: str, tokenizer: str) -> bool:
    """Whether two fingerprints are of other files of token ids. Their second part is only a hash of the tokenizer."""
    return one[:_DOCUMENTS] != other[:_DOCUMENTS] and digest(tokenizer).startswith(one[_DOCUMENTS:_TOKENS])


def has_same_documents(one: str, other: str) -> bool:
    """Whether two fingerprints are of the same documents, however those are tokenised and divided."""
    return one[:_DOCUMENTS] == other[:_DOCUMENTS]


def has_same_tokens(one: str, other: str) -> bool:
    """Whether two fingerprints are of the same tokens, however those are divided into samples."""
    return one[_DOCUMENTS:_TOKENS] == other[_DOCUMENTS:_TOKENS]


def has_same_corpora(one: str, other: str) -> bool:
    """Whether two fingerprints are of the same corpora to train on, whatever their weights and their validation."""
    return one[:_TOKENS] == other[:_TOKENS]


def with_packing(unpacked: str) -> str:
    """Return the fingerprint of the same conversations in packed rows."""
    return unpacked[:_TOKENS] + digest(unpacked[_TOKENS:], "packed")[:8]


def with_given_order(shuffled: str) -> str:
    """Return the fingerprint of the same samples with `data.shuffle=false`."""
    return shuffled[:_TOKENS] + digest(shuffled[_TOKENS:], "in order")[:8]


def _arrangements(plain: str) -> list[str]:
    """Return the fingerprints that the same samples have in each order, packed or not."""
    ordered = with_given_order(plain)
    return [plain, with_packing(plain), ordered, with_packing(ordered)]


def with_validation(trained: str, held_out: str) -> str:
    """Return the fingerprint of data that are validated on a source of its own."""
    if covers_blocks(held_out):  # it is longer, as a forger could try all values of 8 characters
        return trained[:_TOKENS] + digest(trained[_TOKENS:], held_out)
    return trained[:_TOKENS] + digest(trained[_TOKENS:], held_out[_DOCUMENTS:])[:8]


def holds_out(fingerprint: str, seq_len: int, holdout: float) -> bool:
    """Whether this is the fingerprint of one source that is validated on a part of itself."""
    split = data_fingerprint(fingerprint[:_TOKENS], seq_len, holdout)
    return fingerprint in _arrangements(split)


def was_validated_on(fingerprint: str, seq_len: int, corpus: str) -> bool:
    """Whether a single source with this fingerprint had as `data.validation` the corpus of fingerprint `corpus`."""
    trained = data_fingerprint(fingerprint[:_TOKENS], seq_len, 0.0)
    held_out = data_fingerprint(corpus, seq_len, 0.0)
    return any(with_validation(arranged, held_out) == fingerprint for arranged in _arrangements(trained))


def live_fingerprint(data: DataConfig, tokenizer: str, seq_len: int) -> str:
    """Return the fingerprint of a live source for tickets and checkpoints. Only its name is known, not its rows."""
    return data_fingerprint(corpus_fingerprint(digest(data.source), digest(data.source, tokenizer)), seq_len, 0.0)
