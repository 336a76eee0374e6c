"""The two kinds of model that can be evaluated: one in this process, and one on the stages of a run."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from itertools import groupby
from typing import TYPE_CHECKING, Protocol

from actors.inference.serving.requests import Reason, RefusedError, Request, ServedModel, Update
from orchestrator.inference.gateway.answer_text import AnswerText
from sharding.sampling.rule import Score

if TYPE_CHECKING:
    from orchestrator.artifacts.export.generation import TextModel

Advance = Callable[[], object]
"""A function that is called after each text, for a progress bar."""
CLIENTS = 8
"""This many requests are under way at a time, which keeps all stages at work."""

# A run that is busy or lacks a stage is asked again, because an evaluation can take hours.
RETRIES = 60
RETRY_S = 1.0


@dataclass(frozen=True)
class Text:
    """Token ids, of which those from `score_from` on are scored."""

    ids: Sequence[int]
    score_from: int


@dataclass(frozen=True)
class Question:
    """A prompt that is answered greedily."""

    ids: Sequence[int]
    max_tokens: int
    stops: Sequence[str]
    decode: Callable[[Sequence[int]], str]

    def new_text(self) -> AnswerText:
        """Return what turns the tokens of its answer into text."""
        return AnswerText(self.decode, self.stops, ())


class Subject(Protocol):
    """Its methods raise ValueError."""

    def score(self, texts: Sequence[Text], advance: Advance) -> list[list[Score]]:
        """Return the scores of each text."""

    def answer(self, questions: Sequence[Question], advance: Advance) -> list[str]:
        """Return the answer to each question."""


@dataclass(frozen=True)
class LocalSubject:
    """A whole model in this process."""

    model: TextModel

    def score(self, texts: Sequence[Text], advance: Advance) -> list[list[Score]]:
        """See `Subject`."""
        from orchestrator.artifacts.export.generation import ScoredText  # a run is evaluated without torch

        found = []
        earlier = ScoredText()
        for text in texts:
            if max(text.ids) >= self.model.config.vocab_size:
                raise ValueError(f"The text has the token {max(text.ids)}, which the model does not know.")
            found.append(self.model.scores(text.ids, text.score_from, earlier))
            advance()
        return found

    def answer(self, questions: Sequence[Question], advance: Advance) -> list[str]:
        """See `Subject`."""
        from sharding.model.sampling import GREEDY  # a run is evaluated without torch

        found = []
        for one in questions:
            text = one.new_text()
            found.append(_written(text, self.model.tokens(one.ids, one.max_tokens, GREEDY)) + text.rest())
            advance()
        return found


@dataclass(frozen=True)
class MeshSubject:
    """A model whose weights stay on the stages."""

    model: ServedModel
    runner: asyncio.Runner
    """The runner with the event loop of the model."""
    common: Request
    """A request with what is the same in all requests, such as the grant."""
    commit: int | None
    """The commit that has to answer; None for any, in a run that trains."""

    def score(self, texts: Sequence[Text], advance: Advance) -> list[list[Score]]:
        """See `Subject`. The choices of one question go one after the other, so that they share its cache."""

        async def scores(text: Text) -> list[Score]:
            request = replace(self.common, prompt=tuple(text.ids), max_tokens=1, end_ids=(), score_from=text.score_from)
            found = [one async for update in self.model.generate(request) for one in self._checked(update).scores]
            return found[:-1]

        questions = [list(group) for _, group in groupby(texts, lambda text: text.ids[: max(text.score_from, 8)])]
        return self.runner.run(_for_all(questions, scores, advance))

    def answer(self, questions: Sequence[Question], advance: Advance) -> list[str]:
        """See `Subject`."""

        async def answer(one: Question) -> str:
            request = replace(self.common, prompt=tuple(one.ids), max_tokens=one.max_tokens)
            text = one.new_text()
            written = ""
            async with aclosing(self.model.generate(request)) as updates:
                async for update in updates:
                    written += _written(text, self._checked(update).ids)
                    if text.is_stopped:
                        break
            return written + text.rest()

        return self.runner.run(_for_all([[one] for one in questions], answer, advance))

    def _checked(self, update: Update) -> Update:
        if self.commit not in (None, update.commit) and not self.common.is_base:
            raise ValueError("The run has trained on during the evaluation. Evaluate one that only serves.")
        return update


def _written(text: AnswerText, ids: Iterable[int]) -> str:
    written = ""
    for token in ids:
        written += text.add(token)
        if text.is_stopped:
            break
    return written


async def _for_all[T, R](groups: Sequence[Sequence[T]], ask: Callable[[T], Awaitable[R]], advance: Advance) -> list[R]:
    """Return the result for each item. Several groups are asked at a time, and the items of a group in their order."""
    results: list[list[R]] = [[] for _ in groups]
    waiting = zip(groups, results, strict=True)

    async def client() -> None:
        for group, found in waiting:
            for item in group:
                found.append(await _patiently(ask, item))
                advance()

    try:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(CLIENTS):
                tasks.create_task(client())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [one for found in results for one in found]


async def _patiently[T, R](ask: Callable[[T], Awaitable[R]], item: T) -> R:
    retries = RETRIES
    while True:
        try:
            return await ask(item)
        except RefusedError as refusal:
            if refusal.reason not in (Reason.TOO_MANY, Reason.STAGE_MISSING) or (retries := retries - 1) < 0:
                raise ValueError(refusal.text) from None
        await asyncio.sleep(RETRY_S)
