"""Chooses for how many tokens at a time the last stage computes logits. Does not import torch.

The logits of a whole microbatch (tokens x vocabulary) take much memory, so the loss is computed in chunks.
"""

from __future__ import annotations

FEW_LOGITS = 1 << 21
"""This many logits are always computed at once: 8 MiB in fp32."""
ENOUGH_TOKENS = 512
"""Each chunk reads the head's weight and writes its gradient. With this many tokens, a GPU does not wait for that."""
MAX_CHUNKS = 16
"""Each chunk rounds the sum of the weight's gradient, which matters in bf16."""


def chunk_tokens(tokens: int, vocab_size: int, hidden_size: int) -> int:
    """Return the tokens of each chunk but the last, which may have fewer. All tensor parallel ranks find the same."""
    most = max(1, FEW_LOGITS // vocab_size, min(hidden_size // 4, ENOUGH_TOKENS))
    chunks = min(-(-tokens // most), MAX_CHUNKS)
    return -(-tokens // chunks) if tokens else 1
