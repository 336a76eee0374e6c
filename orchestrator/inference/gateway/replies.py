"""The objects that the OpenAI API returns: a whole reply, or the chunks of a stream.

Beside OpenAI's fields they have `tessera`, with the route and the commit of the first choice.
"""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Iterator, Sequence
from functools import partial
from typing import Any

from actors.inference.serving.requests import Request
from orchestrator.inference.gateway.answers import Piece
from orchestrator.inference.gateway.bodies import Body, ChatBody
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.logprobs import chat_logprobs, completion_logprobs
from orchestrator.inference.gateway.tool_calls import ToolCall

Json = dict[str, Any]
as_json = partial(json.dumps, separators=(",", ":"))


class Reply:
    """Takes the pieces of one request.

    Args:
        model: its name.
        body: what the client has asked.
        requests: one for each choice.
    """

    ending = "data: [DONE]\n\n"
    """The last bytes of a complete stream."""

    def __init__(self, model: str, body: Body, requests: Sequence[Request]) -> None:
        self._body = body
        self._is_chat = isinstance(body, ChatBody)
        prefix = "chatcmpl" if self._is_chat else "cmpl"
        self._head = {"id": f"{prefix}-{secrets.token_hex(12)}", "created": int(time.time()), "model": model}
        self._prompt_tokens = sum(len(request.prompt) for request in requests[:: body.n])
        self._pieces: list[list[Piece]] = [[] for _ in requests]
        self._calls = [0] * len(requests)
        self._characters = [0] * len(requests)

    def add(self, piece: Piece) -> None:
        """Take a piece for `whole`."""
        self._pieces[piece.index].append(piece)

    def whole(self) -> Json:
        """Return the reply to a request without `stream`, after its last piece."""
        choices = []
        for pieces in self._pieces:
            text = "".join(piece.text for piece in pieces)
            calls = [call for piece in pieces for call in piece.calls]
            message: Json = {"role": "assistant", "content": text or (None if calls else ""), "refusal": None}
            message |= _reasoning("".join(piece.reasoning for piece in pieces))
            message |= {"tool_calls": list(map(_call, calls))} if calls else {}
            content: Json = {"message": message} if self._is_chat else {"text": text}
            choices.append(self._choice(pieces[-1].index, content, pieces, pieces[-1].finish))
        kind = "chat.completion" if self._is_chat else "text_completion"
        return {
            **self._head,
            "object": kind,
            "choices": choices,
            "usage": self._usage(),
            **self._pieces[0][-1].origin,
        }

    def chunks(self, piece: Piece) -> Iterator[Json]:
        """Take a piece, and yield the chunks that a stream has for it."""
        earlier = self._pieces[piece.index]
        is_first = not earlier
        origin = piece.origin if piece.index == 0 and (is_first or earlier[-1].route != piece.route) else {}
        self.add(piece)
        has_news = piece.text or piece.scored or origin or (piece.ids and self._body.return_token_ids)
        if not self._is_chat:
            if has_news or piece.finish:
                yield self._chunk(self._choice(piece.index, {"text": piece.text}, [piece], piece.finish)) | origin
            return
        if is_first:
            yield self._chunk(self._choice(piece.index, {"delta": {"role": "assistant", "content": ""}}, (), None))
        if has_news or piece.reasoning:
            delta = {"content": piece.text} | _reasoning(piece.reasoning)
            yield self._chunk(self._choice(piece.index, {"delta": delta}, [piece], None)) | origin
        for call in piece.calls:
            calls = [{"index": self._calls[piece.index], **_call(call)}]
            self._calls[piece.index] += 1
            yield self._chunk(self._choice(piece.index, {"delta": {"tool_calls": calls}}, (), None))
        if piece.finish:
            yield self._chunk(self._choice(piece.index, {"delta": {}}, (), piece.finish))

    def last_chunks(self) -> list[Json]:
        """Return what a stream has after its last piece."""
        return [self._chunk() | {"usage": self._usage()}] if self._body.stream_options.include_usage else []

    def failure(self, error: ApiError) -> Json:
        """Return the chunk with which a stream ends early."""
        return error.to_dict()

    def event_text(self, chunk: Json) -> str:
        """Return a chunk as a server-sent event."""
        return f"data: {as_json(chunk)}\n\n"

    def _chunk(self, *choices: Json) -> Json:
        chunk = {**self._head, "object": "chat.completion.chunk" if self._is_chat else "text_completion"}
        return chunk | {"choices": choices} | ({"usage": None} if self._body.stream_options.include_usage else {})

    def _choice(self, index: int, content: Json, pieces: Sequence[Piece], finish: str | None) -> Json:
        choice = {"index": index, **content, "logprobs": None, "finish_reason": finish}
        if pieces and self._body.alternatives is not None:
            scored = [token for piece in pieces for token in piece.scored]
            offset = self._characters[index]
            choice["logprobs"] = chat_logprobs(scored) if self._is_chat else completion_logprobs(scored, offset)
            self._characters[index] += sum(len(token.text) for token in scored)
        if self._body.return_token_ids:
            choice["token_ids"] = [token for piece in pieces for token in piece.ids]
        return choice

    def _usage(self) -> Json:
        prompt = self._prompt_tokens
        new = sum(len(piece.ids) for pieces in self._pieces for piece in pieces)
        cached = sum(pieces[0].cached_tokens for pieces in self._pieces[:: self._body.n] if pieces)
        counts = {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}
        return {**counts, "prompt_tokens_details": {"cached_tokens": cached}}


def _reasoning(text: str) -> Json:
    return {"reasoning_content": text} if text else {}


def _call(call: ToolCall) -> Json:
    return {"id": call.id, "type": "function", "function": {"name": call.name, "arguments": call.arguments}}
