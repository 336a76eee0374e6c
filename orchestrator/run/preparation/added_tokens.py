"""The tokens that were added to a tokenizer's learned vocabulary, and which of them a corpus has."""

from __future__ import annotations

from collections.abc import Collection, Iterable

import numpy as np

from orchestrator.data.tokens.id_store import TokenSequence
from orchestrator.data.tokens.tokenizer import SubwordTokenizer, Tokenizer

AT_ONCE = 1 << 22
# The tokens at the beginning of a corpus that are searched: in the cache, and where reading may take requests.
SEARCHED = 1 << 28
SEARCHED_IN_STORE = 1 << 20


def added_tokens(tokenizer: Tokenizer) -> dict[int, str]:
    """Return the text of each special or otherwise added token, by its id."""
    return tokenizer.added if isinstance(tokenizer, SubwordTokenizer) else {}


def occurring(corpora: Iterable[TokenSequence], tokens: Collection[int]) -> tuple[set[int], set[int]]:
    """Return which of `tokens` count in a loss somewhere, and which are only given somewhere."""
    wanted = np.array([*tokens, *(~one for one in tokens)])
    found = set[int]()
    for ids in corpora if tokens else ():
        end = min(len(ids), SEARCHED if isinstance(ids, np.ndarray) else SEARCHED_IN_STORE)
        for start in range(0, end, AT_ONCE):
            some = np.asarray(ids[start : min(end, start + AT_ONCE)], np.int32)
            found.update(np.unique(some[np.isin(some, wanted)]).tolist())
    return {one for one in found if one >= 0}, {~one for one in found if one < 0}
