"""The `logprobs` of a choice, in the two forms that the OpenAI API has."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import accumulate, zip_longest
from typing import Any

from orchestrator.artifacts.export.text_stream import INCOMPLETE

WITHHELD = "<a likelier token>"
"""The text that stands for the likeliest token of a sealed head, with the bound 0. Harnesses only ask whether there is
one."""


@dataclass(frozen=True)
class ScoredToken:
    """A `Score` with texts in the place of ids. The first token of a prompt has no log-probability."""

    text: str
    logprob: float | None = None
    is_likeliest: bool = False
    alternatives: tuple[tuple[str, float], ...] = ()
    raw: tuple[bytes, ...] = ()
    """The bytes of the token, and then those of each alternative. A part of a character has no text of its own."""


def chat_logprobs(tokens: Sequence[ScoredToken]) -> dict[str, Any]:
    """Return those of a chat completion."""

    def entry(text: str, logprob: float | None, raw: bytes | None) -> dict[str, Any]:
        raw = raw or (None if INCOMPLETE in text else text.encode())
        return {"token": text, "logprob": logprob, "bytes": None if raw is None else list(raw)}

    content = []
    for token in tokens:
        scores = ((token.text, token.logprob), *token.alternatives)
        own, *others = (entry(score[0], score[1], raw) for score, raw in zip_longest(scores, token.raw))
        content.append(own | {"top_logprobs": others})
    return {"content": content, "refusal": None}


def completion_logprobs(tokens: Sequence[ScoredToken], offset: int) -> dict[str, Any]:
    """Return those of a completion, whose earlier chunks have had `offset` characters."""
    return {
        "tokens": [token.text for token in tokens],
        "token_logprobs": [token.logprob for token in tokens],
        "top_logprobs": list(map(_top, tokens)),
        "text_offset": list(accumulate((len(token.text) for token in tokens), initial=offset))[:-1],
    }


def _top(token: ScoredToken) -> dict[str, float] | None:
    if token.logprob is None:
        return None
    top = {} if token.alternatives or token.is_likeliest else {WITHHELD: 0.0}
    for text, logprob in (*token.alternatives, (token.text, token.logprob)):
        top.setdefault(text, logprob)  # parts of characters have the same text
    return top
