"""What the last stage makes of its rows: it chooses tokens, verifies drafts, and scores given tokens.

It waits for the device once for the tokens of a batch, and once more if there are scores.

Legend: R rows, D hidden size, V vocabulary.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor

from sharding.codecs.shared_memory import on_device
from sharding.generation.batch import NO_MATCH, NO_TOKEN, Array, Batch, BatchResult, Computed, NewSequence
from sharding.generation.grammars import Constraint, Grammars, grammar_tokenizer
from sharding.generation.layers import CachedLayers, Span
from sharding.sampling.scores import SCORED_ROWS, read_score, score_table
from sharding.sampling.token_choice import chosen_on_device, penalize

log = logging.getLogger("tessera.generation")


@dataclass
class _Answer:
    settings: NewSequence
    constraint: Constraint | None
    last_row: Tensor | None = None
    """The last row of the previous piece, which scores the first token of the next one."""


@dataclass
class _Piece:
    span: Span
    answer: _Answer
    positions: range = range(0)
    """A token is chosen for each: after the end of the prompt or the newest token, and after each draft."""
    masks: Sequence[Array] = ()
    tables: list[Tensor] = field(default_factory=list)


class LastStage:
    """Turns the last stage's hidden states into tokens: applies penalties and schemas, samples, and verifies drafts.

    `StageDecoder` calls `follow` for every batch, also one without tokens, and then `choose`. A sequence has to be
    opened by a batch before `choose` sees it, and before it is freed; otherwise KeyError is raised.

    A draft counts only if it equals the token that is sampled at its position, so speculative decoding does not change
    how tokens are chosen. A piece within a prompt gives `NO_TOKEN`, and a schema that allows nothing more gives
    `NO_MATCH`.
    """

    def __init__(self, layers: CachedLayers, vocab_size: int, device: str) -> None:
        self._layers = layers
        self._vocab_size = vocab_size
        self._device = device
        self._answers: dict[int, _Answer] = {}
        self._grammars: Grammars | None = None

    def follow(self, batch: Batch) -> None:
        """Forget the sequences that a batch frees, and take those that it opens."""
        if batch.tokenizer:
            try:
                self._grammars = Grammars(grammar_tokenizer(batch.tokenizer))
            except ValueError as error:
                log.warning("Answers cannot follow a schema with this model's tokenizer: %s", error)
        for slot in batch.freed:
            del self._answers[slot]
        for new in batch.opened:
            constraint = Constraint(self._grammars, new.grammar, self._vocab_size) if new.grammar else None
            self._answers[new.slot] = _Answer(new, constraint)

    def choose(self, weights: Any, spans: Sequence[Span], x_RD: Tensor) -> Computed:
        """Return a token for each span. A `BatchResult` also has the drafts that were right, and scores."""
        pieces = [self._piece(span) for span in spans]
        alternatives = max(piece.answer.settings.alternatives for piece in pieces)
        for piece in pieces:
            self._score_prompt(weights, piece, x_RD[piece.span.rows], alternatives)
        chosen = iter(self._tokens(weights, pieces, x_RD, alternatives))
        verified = [_verified(piece, list(islice(chosen, len(piece.positions)))) for piece in pieces]
        tokens = np.array([one[-1] for one in verified], np.int32)
        agreed = tuple(tuple(one[:-1]) for one in verified)
        tables = [table for piece in pieces for table in piece.tables]
        if not (tables or any(agreed)):
            return tokens
        rows = iter(torch.cat(tables).tolist() if tables else ())
        scores = tuple(
            tuple(read_score(row, one.answer.settings.alternatives) for row in islice(rows, sum(map(len, one.tables))))
            for one in pieces
        )
        return BatchResult(tokens, agreed=agreed, scores=scores)

    def _piece(self, span: Span) -> _Piece:
        answer = self._answers[span.slot]
        positions = range(max(answer.settings.prompt_tokens, span.first + 1), len(span.ids) + 1)
        if answer.constraint is None or not positions:
            return _Piece(span, answer, positions)
        written = span.ids[answer.settings.answer_from : positions[0]]
        drafts = span.ids[positions[0] :]
        masks = answer.constraint.allowed(written, drafts)
        return _Piece(span, answer, positions[: len(masks)], masks)

    def _score_prompt(self, weights: Any, piece: _Piece, x_RD: Tensor, alternatives: int) -> None:
        span = piece.span
        answer = piece.answer
        if not answer.settings.score_from or span.first >= answer.settings.prompt_tokens:
            return
        before_RD = x_RD[:-1] if answer.last_row is None else torch.cat((answer.last_row, x_RD[:-1]))
        answer.last_row = x_RD[-1:].clone()
        if ids := span.ids[max(span.first, answer.settings.score_from) :]:
            before_RD = before_RD[-len(ids) :]
            tokens_R = on_device(np.array(ids), self._device)
            for rows in (slice(first, first + SCORED_ROWS) for first in range(0, len(ids), SCORED_ROWS)):
                logits_RV = self._layers.logits(weights, before_RD[rows])
                piece.tables.append(score_table(logits_RV, tokens_R[rows], alternatives))

    def _tokens(self, weights: Any, pieces: Sequence[_Piece], x_RD: Tensor, alternatives: int) -> list[int]:
        """Return the token for each position of each piece."""
        due = [(piece, at) for piece in pieces for at in piece.positions]
        if not due:
            return []
        if len(due) < len(x_RD):
            rows = [piece.span.rows.start + at - 1 - piece.span.first for piece, at in due]
            x_RD = x_RD.index_select(0, on_device(np.array(rows), self._device))
        logits_RV = self._layers.logits(weights, x_RD)
        settings = [piece.answer.settings for piece, _ in due]
        unchanged = {row: logits_RV[row : row + 1].clone() for row, one in enumerate(settings) if one.score_from}
        penalized = [
            (row, one.rule, piece.span.ids[:at], one.answer_from)
            for row, (one, (piece, at)) in enumerate(zip(settings, due, strict=True))
            if one.rule.changes_logits
        ]
        penalize(logits_RV, penalized)
        for row, (piece, at) in enumerate(due):
            if piece.masks:
                logits_RV[row].masked_fill_(on_device(~piece.masks[at - piece.positions[0]], self._device), -torch.inf)
        tokens_R = chosen_on_device(logits_RV, [one.rule for one in settings], [at for _, at in due])
        for row, logits_1V in unchanged.items():
            due[row][0].tables.append(score_table(logits_1V, tokens_R[row : row + 1].clamp(min=0), alternatives))
        tokens: list[int] = tokens_R.tolist()
        return tokens


def _verified(piece: _Piece, chosen: list[int]) -> list[int]:
    """Return the chosen tokens up to the first that differs from its draft. Later ones have followed a wrong text."""
    if not chosen:
        return [NO_TOKEN if len(piece.span.ids) < piece.answer.settings.prompt_tokens else NO_MATCH]
    drafts = piece.span.ids[piece.positions[0] :]
    wrong = (number for number, (token, draft) in enumerate(zip(chosen, drafts, strict=False)) if token != draft)
    return chosen[: next(wrong, len(chosen)) + 1]
