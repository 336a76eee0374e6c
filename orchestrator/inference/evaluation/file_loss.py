"""The loss on a file, which is read as the data of a training run are. Of conversations, the answers count."""

from __future__ import annotations

import math
import re
import tempfile
from collections.abc import Iterator
from itertools import accumulate, islice, pairwise
from pathlib import Path

import numpy as np

from actors.interface.counted_tokens import plain_ids
from orchestrator.data.config import DataConfig
from orchestrator.data.errors import DataError
from orchestrator.data.stored.opening import open_ids
from orchestrator.data.tokens.chat_tokenizer import ChatTokenizer
from orchestrator.data.tokens.id_store import Tokens
from orchestrator.environment.output.evaluations import Figure
from orchestrator.inference.evaluation.subjects import Advance, Subject, Text
from orchestrator.run.preparation.data_summary import reading_lines
from sharding.packed_rows import text_lengths

FILE_WINDOW = 2048
"""Tokens of plain text, unless the user says otherwise. Attention over a whole modern context would take very long."""
SAMPLES_AT_ONCE = 64
_ADVICE = {
    r"set train\.objective=dpo, or to learn only the first": "to score the first",
    r", or set data\.encoding [^.]*|; data\.(?:split_at_marks|format)=[^.;)]*": "",
    r"set data\.encoding": "save it as UTF-8",
    r" data\.chat_template names another template\.| Use a tokenizer for its language, or data\.tokenizer=bpe\.": "",
    r"data\.source=?": "--file ",
    r"data\.field=?": "--field ",
    r"(--file|--field) (?=[ ,.;])": r"\1",
}
"""What a training run would advise -> what this command, which takes no settings, says instead."""


def _for_this_command(message: str) -> str:
    for pattern, replacement in _ADVICE.items():
        message = re.sub(pattern, replacement, message)
    return message


class FileLoss:
    """Each counted token is scored once. A longer text is cut into windows, each of which begins without context.

    Args:
        source: as `data.source`.
        field: as `data.field`.
        tokenizer: of the model.
        window: the tokens that a window predicts.
        limit: only this many windows or conversations are scored.
        whole: the same as `window` for conversations, whose answers need all that precedes them. 0: `window`.

    Raises DataError.
    """

    def __init__(
        self, source: str, field: str, tokenizer: ChatTokenizer, window: int, limit: int | None, whole: int = 0
    ) -> None:
        self.name = Path(source.partition("?")[0]).name
        self._limit = limit
        self._document_start = tokenizer.document_start
        with tempfile.TemporaryDirectory() as folder:
            for name, content in tokenizer.files().items():
                (Path(folder) / name).write_text(content, encoding="utf-8")
            named = folder if tokenizer.tokenizer.dump() else "bytes"
            known = tokenizer.tokenizer.fingerprint
            try:
                self._corpus = open_ids(DataConfig(source=source, field=field, tokenizer=named, tokenizer_hash=known))
            except DataError as error:
                raise DataError(_for_this_command(str(error))) from None
        if self._corpus.tokenizer_hash != tokenizer.tokenizer.fingerprint:
            raise DataError(f"--file '{source}' has the ids of another tokenizer than the model's.")
        self._window = window if self._corpus.index is None else whole or window
        self.cut = 0
        """The conversations of which an answer is scored without their beginning."""
        self.notes = list(map(_for_this_command, reading_lines(self._corpus.notes, source, self._corpus.record.tokens)))
        """Sentences about what was left out or changed."""
        self.samples = sum(1 for _ in self._texts())
        if not self.samples:
            raise DataError(f"--file '{source}' has no text or answer to score.")

    def _texts(self) -> Iterator[Tokens]:
        """Yield what the model sees at once. With document masks, that is each document's part of a window."""
        for sample in islice(self._samples(), self._limit):
            lengths = text_lengths(sample[None, 1:], self._document_start) or ((len(sample) - 1,),)
            for start, end in pairwise(accumulate(lengths[0], initial=0)):
                yield sample[start : end + 1]

    def _samples(self) -> Iterator[Tokens]:
        """Yield ids up to the last one that counts. One that does not count is `~id`."""
        corpus = self._corpus
        start = self.cut = 0
        for length in [corpus.record.tokens] if corpus.index is None else corpus.index[:, 0].tolist():
            is_cut = False
            for first in range(start, start + length - 1, self._window):
                sample = np.asarray(corpus.ids[first : min(first + self._window + 1, start + length)], np.int32)
                if len(counted := np.flatnonzero(sample[1:] >= 0)):
                    if corpus.index is not None and first > start and not is_cut:
                        is_cut = True
                        self.cut += 1
                    yield sample[: counted[-1] + 2]
            start += length

    def figures(self, subject: Subject, advance: Advance) -> list[Figure]:
        """Return the mean loss in nats, the perplexity, and the share of the tokens that were the likeliest."""
        samples = self._texts()
        total = 0.0
        right = 0
        count = 0
        while some := list(islice(samples, SAMPLES_AT_ONCE)):
            texts = [Text(plain_ids(one).tolist(), 1 + int((one[1:] >= 0).argmax())) for one in some]
            for sample, scores in zip(some, subject.score(texts, advance), strict=True):
                for token, score in zip(sample[-len(scores) :], scores, strict=True):
                    if token >= 0:
                        total = total - score.logprob
                        right = right + score.is_likeliest
                        count = count + 1
        if not math.isfinite(total):
            raise ValueError("The model computes values that are not finite: its training had diverged.")
        values = {
            "loss": total / count,
            "perplexity": math.exp(min(total / count, 700)),
            "token accuracy": right / count,
        }
        return [Figure(self.name, metric, f"{count:,} tokens", value) for metric, value in values.items()]
