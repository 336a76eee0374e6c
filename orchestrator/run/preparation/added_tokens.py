"""Lists the tokens that were added to a tokenizer's learned vocabulary, and finds which of them a corpus has.

`new_tokens.py` uses this before a fine-tuning, to find tokens that the data need and the model has never learned.
"""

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
    """Return which of `tokens` occur where the loss counts them, and which where it does not (stored as `~id`)."""
    if not tokens:
        return set(), set()
    wanted = np.array([*tokens, *(~token for token in tokens)])
    seen = set[int]()
    for ids in corpora:
        end = min(len(ids), SEARCHED if isinstance(ids, np.ndarray) else SEARCHED_IN_STORE)
        for start in range(0, end, AT_ONCE):
            chunk = np.asarray(ids[start : min(end, start + AT_ONCE)], np.int32)
            seen.update(np.unique(chunk[np.isin(chunk, wanted)]).tolist())
    return {token for token in seen if token >= 0}, {~token for token in seen if token < 0}
