"""Asks the stages for the answers to one request, and turns their ids into pieces of text."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Any

from actors.inference.serving.requests import (
    MAX_END_IDS,
    Finish,
    Reason,
    RefusedError,
    Request,
    ServedModel,
    ServingState,
    Update,
)
from orchestrator.artifacts.export.text_stream import TextDecoder
from orchestrator.inference.gateway.answer_parts import AnswerParts
from orchestrator.inference.gateway.answer_text import StopStrings
from orchestrator.inference.gateway.bodies import MAX_CHOICES, Body, ChatBody, CompletionBody
from orchestrator.inference.gateway.chat_formats import ChatFormat
from orchestrator.inference.gateway.conversations import conversation_ids
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.logprobs import ScoredToken
from orchestrator.inference.gateway.schemas import grammar_of, pushes_into_reasoning, with_reasoning
from orchestrator.inference.gateway.tool_calls import ToolCall
from orchestrator.inference.gateway.vocabulary import Vocabulary
from sharding.sampling.rule import Score, rule_for

# Of an answer, unless the client says. The first is OpenAI's.
COMPLETION_TOKENS = 16
CHAT_TOKENS = 1024

SPACE_TOKENS = 2
"""This many tokens of space may precede the mark that opens the reasoning."""


@dataclass(frozen=True)
class Piece:
    """The next part of one choice."""

    index: int
    text: str
    ids: tuple[int, ...]
    route: tuple[str, ...]
    """Names of those who have computed it, by stage."""
    commit: int
    finish: Finish | None
    reasoning: str = ""
    calls: tuple[ToolCall, ...] = ()
    scored: tuple[ScoredToken, ...] = ()
    cached_tokens: int = 0

    @property
    def origin(self) -> dict[str, Any]:
        """The field that a reply has beside those of OpenAI."""
        return {"tessera": {"route": self.route, "commit": self.commit}}


def requests_of(
    body: Body,
    vocabulary: Vocabulary,
    context: int,
    account: str,
    state: ServingState | None = None,
    key_hash: str = "",
) -> list[Request]:
    """Return a request to the stages for each choice, `n` for each prompt. Raises ApiError.

    `state` says what the run can do. `key_hash` keeps apart the caches of two API keys that have had the same name.
    """
    prompts = _prompts(body, vocabulary, context)
    is_chat = isinstance(body, ChatBody)
    echoes = isinstance(body, CompletionBody) and body.echo
    if body.limit == 0 and not echoes:
        raise ApiError("`max_tokens` must be 1 or more, unless `echo` is set.", param="max_tokens")
    default = vocabulary.defaults.get("max_tokens", CHAT_TOKENS) if is_chat else COMPLETION_TOKENS
    limit = default if body.limit is None else max(1, body.limit)
    alternatives = body.alternatives
    if alternatives == 1 and not is_chat and not (state and state.is_head_public):
        alternatives = 0  # harnesses ask for one only to see whether the given token is the likeliest
    grammar = grammar_of(body, vocabulary, is_reasoning=is_chat and vocabulary.opens_reasoning(prompts[0]))
    only_scores = echoes and alternatives is not None and limit == 1  # harnesses cut off exactly one new token
    has_end = grammar or not (body.ignore_eos or only_scores)
    common = Request(
        (),
        limit,
        (*body.stop_token_ids, *(vocabulary.end_ids if has_end else ()))[:MAX_END_IDS],
        account=account,
        grammar=grammar,
        alternatives=alternatives or 0,
        grant=body.grant,
        uses_cache=body.cache_prompt,
        cache_key=f"{key_hash}/{body.cache_salt}",
        max_drafts=body.max_drafts,
    )
    sampling = _with_defaults(body, vocabulary).sampling
    return [
        replace(
            common,
            prompt=tuple(prompt),
            max_tokens=min(limit, context - len(prompt)),
            score_from=0 if alternatives is None else 1 if echoes else len(prompt),
            **vars(rule_for(sampling, number)),
        )
        for prompt in prompts
        for number in range(body.n)
    ]


def _with_defaults(body: Body, vocabulary: Vocabulary) -> Body:
    """Return the body with the model's defaults for the options that the client has not set."""
    unset = vocabulary.defaults.keys() - body.model_fields_set
    return body.model_copy(update={name: vocabulary.defaults[name] for name in unset})


def _prompts(body: Body, vocabulary: Vocabulary, context: int) -> list[list[int]]:
    if isinstance(body, ChatBody):
        field = "messages"
        prompts = [conversation_ids(body, vocabulary, context)]
    else:
        assert isinstance(body, CompletionBody)
        field = "prompt"
        if len(body.prompt) * body.n > MAX_CHOICES:
            raise ApiError(f"A request may ask for {MAX_CHOICES} answers at most: prompts times `n`.", param=field)
        prompts = [vocabulary.text_ids(one, context) if isinstance(one, str) else one for one in body.prompt]
    for prompt in prompts:
        if not prompt:
            raise ApiError("The prompt is empty, and this model has no token with which a text begins.", param=field)
        if not 0 <= min(prompt) <= max(prompt) < 1 << 31:
            raise ApiError("The prompt has a token id that the model does not know.", param=field)
        if len(prompt) >= context:
            raise ApiError.too_long(f"{len(prompt):,} tokens", context, field)
    return prompts


async def pieces_of(
    model: ServedModel, vocabulary: Vocabulary, body: Body, requests: Sequence[Request]
) -> AsyncGenerator[Piece]:
    """Yield the pieces of all choices as they come. Closing it frees their caches. Raises ApiError."""
    choices = [_choice(model, vocabulary, body, request, index) for index, request in enumerate(requests)]
    try:
        async with aclosing(choices[0] if len(choices) == 1 else _merged(choices)) as pieces:
            async for piece in pieces:
                yield piece
    except RefusedError as refusal:
        is_about_scores = refusal.reason is Reason.NOT_ALLOWED and body.alternatives is not None
        raise ApiError.because(refusal.reason, refusal.text, "logprobs" if is_about_scores else None) from None


async def _choice(
    model: ServedModel, vocabulary: Vocabulary, body: Body, request: Request, index: int
) -> AsyncGenerator[Piece]:
    writer = _Writer(vocabulary, body, request, index)
    cached = request.max_tokens + len(request.prompt)
    if pushes_into_reasoning(body, request.grammar):
        reasons, cached = await _begins_to_reason(model, vocabulary, request)
        request = replace(request, grammar=with_reasoning(request.grammar, reasons=reasons))
    async with aclosing(model.generate(request)) as updates:
        async for update in updates:
            piece = writer.piece(update if update.cached_tokens <= cached else replace(update, cached_tokens=cached))
            if piece.finish is not None:
                break
            yield piece
        else:
            raise RefusedError(Reason.UNAVAILABLE, "The run has ended before the answer was complete.")
    yield piece  # after the stages were told, so that they do not go on while a client is slow


async def _begins_to_reason(model: ServedModel, vocabulary: Vocabulary, request: Request) -> tuple[bool, int]:
    """Let the model begin without its grammar. Return whether it opens its reasoning, and the cached tokens.

    The same seed draws the same tokens later, and the stages keep the prompt's cache for the answer itself.
    """
    assert vocabulary.form.reasoning is not None
    opener = vocabulary.form.reasoning.opener
    most = min(request.max_tokens, len(vocabulary.tokenizer.encode_with_offsets(opener)[0]) + SPACE_TOKENS)
    free = replace(request, grammar=b"", max_tokens=most, score_from=0, alternatives=0)
    async with aclosing(model.generate(free)) as stream:
        updates = [update async for update in stream]
    text = vocabulary.decode_with_marks([token for update in updates for token in update.ids])
    return text.lstrip().startswith(opener), sum(update.cached_tokens for update in updates)


class _Writer:
    """Turns the updates of one choice into its pieces."""

    def __init__(self, vocabulary: Vocabulary, body: Body, request: Request, index: int) -> None:
        self._vocabulary = vocabulary
        self._body = body
        self._request = request
        self._index = index
        self._echo = ""
        self._echoed_ids: tuple[int, ...] = ()
        special = vocabulary.special_ids if body.stop else {}
        if isinstance(body, ChatBody):
            form = vocabulary.form
            tools = {tool.name: tool.parameters for tool in body.callable_tools(has_tools=form.has_tools)}
            hidden = {name: token for name, token in special.items() if name not in vocabulary.mark_ids}
            self._stops = StopStrings(body.stop, hidden)
            self._decoder = TextDecoder(vocabulary.decode_with_marks, request.prompt * body.continue_final_message)
            self._parts = AnswerParts(
                form,
                tools,
                is_reasoning=vocabulary.opens_reasoning(request.prompt),
                is_parallel=body.parallel_tool_calls,
                stops=self._stops,
            )
            return
        decode = vocabulary.tokenizer.decode
        self._stops = StopStrings(body.stop, special)
        self._decoder = TextDecoder(decode, request.prompt if isinstance(body, CompletionBody) else ())
        self._parts = AnswerParts(ChatFormat(), {}, stops=self._stops)
        if isinstance(body, CompletionBody) and body.echo:
            prompt = body.prompt[index // body.n]
            self._echo = prompt if isinstance(prompt, str) else decode(prompt)
            self._echoed_ids = request.prompt

    def piece(self, update: Update) -> Piece:
        ids = []
        found = []
        for token in () if self._body.limit == 0 else update.ids:
            if not self._parts.is_complete:
                ids.append(token)
                found.append(self._parts.add(self._decoder.add(token) + self._stops.stand_ins.get(token, "")))
        if update.finish is not None:
            found.append(self._parts.add(self._decoder.rest(), is_last=True, is_cut=update.finish is Finish.LENGTH))
        finish = Finish.STOP if self._parts.is_complete else update.finish
        if finish is Finish.STOP and self._parts.has_called:
            finish = Finish.TOOL_CALLS
        piece = Piece(
            self._index,
            self._echo + "".join(parts.content for parts in found),
            tuple(ids),
            tuple(hop.name for hop in update.route),
            update.commit,
            finish,
            "".join(parts.reasoning for parts in found),
            tuple(call for parts in found for call in parts.calls),
            self._scored(ids, update.scores) if self._request.score_from else (),
            update.cached_tokens,
        )
        self._echo = ""
        self._echoed_ids = ()
        return piece

    def _scored(self, ids: Sequence[int], scores: Sequence[Score]) -> tuple[ScoredToken, ...]:
        text_of = self._vocabulary.token_text
        scored = [ScoredToken(text_of(token)) for token in self._echoed_ids[:1]]
        for token, score in zip((*self._echoed_ids[1:], *ids), scores, strict=False):
            alternatives = tuple((text_of(other), logprob) for other, logprob in score.alternatives)
            listed = (token, *(other for other, _ in score.alternatives)) if isinstance(self._body, ChatBody) else ()
            raw = tuple(map(self._vocabulary.token_bytes, listed))
            scored.append(ScoredToken(text_of(token), score.logprob, score.is_likeliest, alternatives, raw))
        return tuple(scored)


async def _merged(choices: Sequence[AsyncGenerator[Piece]]) -> AsyncGenerator[Piece]:
    """Yield the pieces of several choices. The first error ends all."""
    waiting = {asyncio.ensure_future(anext(choice)): choice for choice in choices}
    try:
        while waiting:
            for done in (await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED))[0]:
                choice, piece = waiting.pop(done), done.result()
                if piece.finish is None:
                    waiting[asyncio.ensure_future(anext(choice))] = choice
                yield piece
    finally:
        for task in waiting:
            task.cancel()
        await asyncio.gather(*waiting, return_exceptions=True)
        for choice in choices:
            await choice.aclose()
