"""Samples many answers at once from a model in this process.

All rows of a batch have the same length at any time, so no architecture needs a mask for padding: while a row is still
within its prompt, it takes the prompt's next token in place of a sampled one.

Legend: B rows, T tokens, D hidden size, V vocabulary.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from orchestrator.artifacts.export.generation import TextModel
from sharding.model.kv_cache import KVCache, growing_attention
from sharding.sampling.rule import NOT_FINITE, SamplingRule
from sharding.sampling.token_choice import choose_tokens, penalize


@dataclass
class Continuation:
    """One answer while it is written."""

    prompt: Sequence[int]
    rule: SamplingRule
    max_tokens: int
    ids: list[int] = field(default_factory=list)
    """The answer's tokens, with the one that has ended it."""
    logprobs: list[float] = field(default_factory=list)
    """The log-probability of each of these tokens under the model itself, before the temperature and any filter."""
    has_ended: bool = False

    @property
    def is_done(self) -> bool:
        """Whether it takes no further token."""
        return self.has_ended or len(self.ids) >= self.max_tokens

    def token_at(self, position: int) -> int:
        """Return the token of prompt or answer at a position. Past the end, the prompt's first token pads the row."""
        if position < len(self.prompt):
            return self.prompt[position]
        position -= len(self.prompt)
        return self.ids[position] if position < len(self.ids) else self.prompt[0]


def complete(model: TextModel, rows: Sequence[Continuation], batch_size: int) -> None:
    """Write all answers. Each depends only on its prompt and its rule, apart from rounding. Raises ValueError."""
    ordered = sorted(rows, key=lambda row: len(row.prompt))
    with torch.no_grad(), growing_attention():
        for first in range(0, len(ordered), batch_size):
            _complete_batch(model, ordered[first : first + batch_size])


def _complete_batch(model: TextModel, rows: Sequence[Continuation]) -> None:
    """Extend all rows one position at a time until each is done. They must be sorted by prompt length."""
    device = next(model.module.parameters()).device
    cache = KVCache(model.config.sliding_window)
    cached = 0
    length = len(rows[0].prompt)
    while not all(row.is_done for row in rows):
        if model.starts_anew(cached, length):
            cache = KVCache(model.config.sliding_window)
            cached = 0
        ids_BT = torch.tensor([[row.token_at(at) for at in range(cached, length)] for row in rows], device=device)
        last_BD = model.module.hidden(ids_BT, cache)[:, -1]
        writing = [number for number, row in enumerate(rows) if len(row.prompt) <= length and not row.is_done]
        if writing:
            _add_tokens(model, [rows[number] for number in writing], last_BD[writing], length)
        cached = length
        length += 1


def _add_tokens(model: TextModel, rows: Sequence[Continuation], last_BD: Tensor, position: int) -> None:
    """Sample the next token of each row from its last hidden state, and append it with its log-probability."""
    assert model.module.head is not None
    logits_BV = model.module.head.forward(last_BD).float()
    logprobs_BV = logits_BV.log_softmax(-1)
    changed = [(number, row) for number, row in enumerate(rows) if row.rule.changes_logits]
    penalize(logits_BV, [(number, row.rule, [*row.prompt, *row.ids], len(row.prompt)) for number, row in changed])
    tokens = choose_tokens(logits_BV, [row.rule for row in rows], [position] * len(rows))
    if NOT_FINITE in tokens:
        raise ValueError("The model computes values that are not finite: its training has diverged.")
    logprobs = logprobs_BV[range(len(rows)), tokens].tolist()
    for row, token, logprob in zip(rows, tokens, logprobs, strict=True):
        row.ids.append(token)
        row.logprobs.append(logprob)
        row.has_ended = token in model.end_ids
