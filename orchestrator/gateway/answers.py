"""Asks the stages for the answers to one request, and turns their ids into pieces of text."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass

from actors.serving.requests import MAX_END_IDS, Finish, Reason, RefusedError, Request, ServedModel, Update
from orchestrator.gateway.answer_text import AnswerText
from orchestrator.gateway.bodies import MAX_CHOICES, Body, ChatBody, CompletionBody
from orchestrator.gateway.errors import ApiError
from orchestrator.gateway.vocabulary import Vocabulary

COMPLETION_TOKENS, CHAT_TOKENS = 16, 1024
"""Of an answer, unless the client says. The first is OpenAI's. The stages reserve memory for all of them."""
SEEDS = 1 << 63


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


def requests_of(body: Body, vocabulary: Vocabulary, context: int, account: str) -> list[Request]:
    """Return a request to the stages for each choice, `n` for each prompt. Raises ApiError."""
    if isinstance(body, ChatBody):
        field, default = "messages", CHAT_TOKENS
        prompts = [vocabulary.chat_ids([turn.model_dump() for turn in body.messages], context)]
    else:
        assert isinstance(body, CompletionBody)
        field, default = "prompt", COMPLETION_TOKENS
        if len(body.prompt) * body.n > MAX_CHOICES:
            raise ApiError(f"A request may ask for {MAX_CHOICES} answers at most: prompts times `n`.", param=field)
        prompts = [vocabulary.text_ids(one, context) if isinstance(one, str) else one for one in body.prompt]
    for prompt in prompts:
        _check_prompt(prompt, body.limit, context, field)
    return [
        Request(
            tuple(prompt),
            body.limit or min(default, context - len(prompt)),
            () if body.ignore_eos else vocabulary.end_ids[:MAX_END_IDS],
            temperature=body.temperature if body.top_p else 0.0,
            top_p=body.top_p or 1.0,
            top_k=max(0, body.top_k),
            seed=secrets.randbelow(SEEDS) if body.seed is None else (body.seed + number) % SEEDS,
            account=account,
        )
        for prompt in prompts
        for number in range(body.n)
    ]


def _check_prompt(prompt: Sequence[int], limit: int | None, context: int, field: str) -> None:
    if not prompt:
        raise ApiError("The prompt is empty, and this model has no token with which a text begins.", param=field)
    if not 0 <= min(prompt) <= max(prompt) < 1 << 31:
        raise ApiError("The prompt has a token id that the model does not know.", param=field)
    has = f"The model's context has {context:,} tokens, and the prompt has {len(prompt):,}"
    if len(prompt) >= context:
        raise ApiError.because(Reason.TOO_LONG, f"{has}: shorten it.", field)
    if len(prompt) + (limit or 0) > context:
        text = f"{has}: shorten it, or ask for at most {context - len(prompt):,} tokens."
        raise ApiError.because(Reason.TOO_LONG, text, field)


async def pieces_of(
    model: ServedModel, vocabulary: Vocabulary, body: Body, requests: Sequence[Request]
) -> AsyncGenerator[Piece, None]:
    """Yield the pieces of all choices as they come. Closing it frees their caches. Raises ApiError."""
    choices = [_choice(model, vocabulary, body, request, index) for index, request in enumerate(requests)]
    try:
        async with aclosing(choices[0] if len(choices) == 1 else _merged(choices)) as pieces:
            async for piece in pieces:
                yield piece
    except RefusedError as refusal:
        raise ApiError.of(refusal) from None


async def _choice(
    model: ServedModel, vocabulary: Vocabulary, body: Body, request: Request, index: int
) -> AsyncGenerator[Piece, None]:
    decode, is_chat = vocabulary.tokenizer.decode, isinstance(body, ChatBody)
    text, echo = AnswerText(decode, body.stop, () if is_chat else request.prompt), ""
    if isinstance(body, CompletionBody) and body.echo:
        prompt = body.prompt[index // body.n]
        echo = prompt if isinstance(prompt, str) else decode(prompt)
    async with aclosing(model.generate(request)) as updates:
        async for update in updates:
            piece, echo = _piece(index, update, text, echo), ""
            if piece.finish is not None:
                break
            yield piece
        else:
            raise RefusedError(Reason.UNAVAILABLE, "The run has ended before the answer was complete.")
    yield piece  # after the stages were told, so that they do not go on while a client is slow


def _piece(index: int, update: Update, text: AnswerText, written: str) -> Piece:
    ids: list[int] = []
    for token in update.ids:
        if not text.is_stopped:
            ids.append(token)
            written += text.add(token)
    if update.finish is not None:
        written += text.rest()
    finish = Finish.STOP if text.is_stopped else update.finish
    return Piece(index, written, tuple(ids), tuple(hop.name for hop in update.route), update.commit, finish)


async def _merged(choices: Sequence[AsyncGenerator[Piece, None]]) -> AsyncGenerator[Piece, None]:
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
