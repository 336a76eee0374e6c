"""The objects that the OpenAI API returns: a whole reply, or the chunks of a stream.

Beside OpenAI's fields they have `tessera`, with the route and the commit of the first choice.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator, Sequence
from typing import Any

from actors.serving.requests import Request
from orchestrator.gateway.answers import Piece
from orchestrator.gateway.bodies import Body, ChatBody

Json = dict[str, Any]


class Reply:
    """Takes the pieces of one request.

    Args:
        model: its name.
        body: what the client has asked.
        requests: one for each choice.
    """

    def __init__(self, model: str, body: Body, requests: Sequence[Request]) -> None:
        self._body, self._is_chat = body, isinstance(body, ChatBody)
        prefix = "chatcmpl" if self._is_chat else "cmpl"
        self._head = {"id": f"{prefix}-{secrets.token_hex(12)}", "created": int(time.time()), "model": model}
        self._prompt_tokens = sum(len(request.prompt) for request in requests[:: body.n])
        self._pieces: list[list[Piece]] = [[] for _ in requests]

    def add(self, piece: Piece) -> None:
        """Take a piece for `whole`."""
        self._pieces[piece.index].append(piece)

    def whole(self) -> Json:
        """Return the reply to a request without `stream`, after its last piece."""
        choices = []
        for pieces in self._pieces:
            text, ids = "".join(piece.text for piece in pieces), [token for piece in pieces for token in piece.ids]
            message = {"role": "assistant", "content": text, "refusal": None}
            content: Json = {"message": message} if self._is_chat else {"text": text}
            choices.append(self._choice(pieces[-1].index, content, ids, pieces[-1].finish))
        kind = "chat.completion" if self._is_chat else "text_completion"
        return {
            **self._head,
            "object": kind,
            "choices": choices,
            "usage": self._usage(),
            **_origin(self._pieces[0][-1]),
        }

    def chunks(self, piece: Piece) -> Iterator[Json]:
        """Take a piece, and yield the chunks that a stream has for it."""
        earlier = self._pieces[piece.index]
        is_first = not earlier
        origin = _origin(piece) if piece.index == 0 and (is_first or earlier[-1].route != piece.route) else {}
        self.add(piece)
        if not self._is_chat:
            if piece.text or piece.finish or origin or self._body.return_token_ids:
                yield self._chunk(self._choice(piece.index, {"text": piece.text}, piece.ids, piece.finish)) | origin
            return
        if is_first:
            yield self._chunk(self._choice(piece.index, {"delta": {"role": "assistant", "content": ""}}, (), None))
        if piece.text or origin or (piece.ids and self._body.return_token_ids):
            yield self._chunk(self._choice(piece.index, {"delta": {"content": piece.text}}, piece.ids, None)) | origin
        if piece.finish:
            yield self._chunk(self._choice(piece.index, {"delta": {}}, (), piece.finish))

    def last_chunks(self) -> list[Json]:
        """Return what a stream has after its last piece."""
        return [self._chunk() | {"usage": self._usage()}] if self._body.stream_options.include_usage else []

    def _chunk(self, *choices: Json) -> Json:
        chunk = {**self._head, "object": "chat.completion.chunk" if self._is_chat else "text_completion"}
        return chunk | {"choices": choices} | ({"usage": None} if self._body.stream_options.include_usage else {})

    def _choice(self, index: int, content: Json, ids: Sequence[int], finish: str | None) -> Json:
        choice = {"index": index, **content, "logprobs": None, "finish_reason": finish}
        return choice | {"token_ids": ids} if self._body.return_token_ids else choice

    def _usage(self) -> Json:
        prompt, new = self._prompt_tokens, sum(len(piece.ids) for pieces in self._pieces for piece in pieces)
        return {"prompt_tokens": prompt, "completion_tokens": new, "total_tokens": prompt + new}


def _origin(piece: Piece) -> Json:
    return {"tessera": {"route": piece.route, "commit": piece.commit}}
