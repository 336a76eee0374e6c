"""`/v1/responses`, as a translation to and from a chat completion. Nothing is stored between requests."""

from __future__ import annotations

import copy
import secrets
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Any

from pydantic import Field

from actors.inference.serving.requests import Finish, Request
from orchestrator.inference.gateway.answers import Piece
from orchestrator.inference.gateway.bodies import Body, ChatBody, can_be_offered
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.foreign_fields import refuse_unless_neutral
from orchestrator.inference.gateway.replies import Json, Reply, as_json

_UNSUPPORTED: dict[str, tuple[object, ...]] = {
    "background": (False,),
    "prompt": (),
    "truncation": ("disabled",),
    "context_management": ([],),
    "include": ([], ["reasoning.encrypted_content"]),
    "top_logprobs": (0,),
    "logprobs": (False,),
    "n": (1,),
}
_REPEATED: Json = {
    **dict.fromkeys(("instructions", "max_output_tokens", "previous_response_id", "reasoning")),
    "metadata": {},
    "parallel_tool_calls": True,
    "text": {"format": {"type": "text"}},
    "tool_choice": "auto",
    "tools": [],
}
"""The fields of a request that its response repeats, with their defaults."""


class ResponsesBody(ChatBody):
    """The chat that a request stands for."""

    repeated: Json
    namespaced: dict[str, Json] = Field(default_factory=dict)
    """For each function of a namespace, by the name that the model is shown: its own `name` and its `namespace`."""

    @classmethod
    def prepared(cls, given: Json) -> Json:
        """See `Body`."""
        given = {name: value for name, value in given.items() if value is not None}
        for name in given.keys() & {"previous_response_id", "conversation"}:
            text = f"This gateway stores no responses: leave `{name}` out, and send the whole conversation as `input`."
            raise ApiError(text, "unsupported_parameter", name)
        refuse_unless_neutral(given, _UNSUPPORTED)
        tools = given.get("tools", [])
        options = given.get("text", {})
        choice = given.get("tool_choice")
        if not (isinstance(tools, list) and isinstance(options, dict)):
            raise ApiError("`tools` must be a list, and `text` an object.")
        system = [{"role": "system", "content": given["instructions"]}] if given.get("instructions") else []
        functions = [one for tool in tools for one in _functions(tool)]
        offered = [tool for tool in tools if _functions(tool)]
        inner = [one for one in functions if isinstance(one, dict) and one.get("namespace")]
        chat = {
            "messages": system + _messages(given.get("input")),
            "max_completion_tokens": given.get("max_output_tokens"),
            "tools": list(map(_nested, functions)),
            "namespaced": {_flat(one)["name"]: {key: one.get(key) for key in ("name", "namespace")} for one in inner},
            "tool_choice": _nested(choice),
            "response_format": options.get("format", given.get("response_format")),
            "verbosity": options.get("verbosity"),
            "repeated": {name: given.get(name, default) for name, default in _REPEATED.items()} | {"tools": offered},
        }
        return super().prepared(given | chat)


def _functions(tool: object) -> list[object]:
    """Return the functions of a namespace, or else the tool itself if it can be offered."""
    match tool:
        case {"type": "namespace", "name": str(name), "tools": list(inner)}:
            functions = filter(can_be_offered, inner)
            return [one | {"namespace": name} if isinstance(one, dict) else one for one in functions]
        case {"type": "namespace"}:
            raise ApiError("A namespace must have a `name` and a list of `tools`.", param="tools")
    return [tool] if can_be_offered(tool) else []


def _flat(function: Json) -> Json:
    """Return a function or a call with a name that has its namespace, since templates know no namespaces."""
    if not (namespace := function.get("namespace")):
        return function
    return function | {"name": f"{str(namespace).removesuffix('__')}__{function.get('name')}"}


def _nested(tool: object) -> object:
    return {"function": _flat(tool), **tool} if isinstance(tool, dict) else tool


def _messages(items: object) -> list[Json]:
    """Reasoning, text and calls are separate items, but one turn of the assistant."""
    if isinstance(items, str):
        return [{"role": "user", "content": items}]
    if not (isinstance(items, list) and items):
        raise ApiError("`input` must be a text or a list of items.", param="input")
    messages: list[Json] = []
    thought: Json = {}
    for number, item in enumerate(items):
        match item:
            case {"type": "reasoning"}:
                thought = {"reasoning_content": item.get("content")}
                continue
            case {"type": "function_call"}:
                if not messages or messages[-1]["role"] != "assistant":
                    messages.append({"role": "assistant", **thought})
                messages[-1].setdefault("tool_calls", []).append({"id": item.get("call_id"), "function": _flat(item)})
            case {"type": "function_call_output", "output": output}:
                messages.append({"role": "tool", "tool_call_id": item.get("call_id"), "content": output})
            case {"role": role, "content": content}:
                messages.append({"role": role, "content": content, **(thought if role == "assistant" else {})})
            case _:
                text = f"`input[{number}]` must be a message, reasoning, a function_call or a function_call_output."
                raise ApiError(text, param=f"input[{number}]")
        thought = {}
    return messages


class ResponsesReply(Reply):
    """Builds the items of a response, and the events that announce each change."""

    ending = ""

    def __init__(self, model: str, body: Body, requests: Sequence[Request]) -> None:
        super().__init__(model, body, requests)
        assert isinstance(body, ResponsesBody)
        self._items: list[Json] = []
        self._namespaced = body.namespaced
        self._numbers = count()
        self._response = body.repeated | {
            "id": _new_id("resp"),
            "object": "response",
            "created_at": self._head["created"],
            "model": model,
            "status": "in_progress",
            "output": self._items,
            "store": False,
            "temperature": requests[0].temperature,
            "top_p": requests[0].top_p,
            **dict.fromkeys(("error", "incomplete_details", "usage")),
        }

    def add(self, piece: Piece) -> None:
        """See `Reply`."""
        list(self.chunks(piece))

    def whole(self) -> Json:
        """See `Reply`."""
        chat = self._usage()
        pieces = self._pieces[0]
        usage = {
            "input_tokens": chat["prompt_tokens"],
            "input_tokens_details": chat["prompt_tokens_details"] | {"cache_write_tokens": 0},
            "output_tokens": chat["completion_tokens"],
            "output_tokens_details": {"reasoning_tokens": sum(len(piece.ids) for piece in pieces if piece.reasoning)},
            "total_tokens": chat["total_tokens"],
        }
        details = {"reason": "max_output_tokens"} if pieces[-1].finish is Finish.LENGTH else None
        status = "incomplete" if details else "completed"
        return self._response | {"status": status, "incomplete_details": details, "usage": usage} | pieces[-1].origin

    def chunks(self, piece: Piece) -> Iterator[Json]:
        """See `Reply`."""
        if not self._pieces[0]:
            yield from (self._event(kind, response=self._response) for kind in ("created", "in_progress"))
        super().add(piece)
        if piece.reasoning:
            yield from self._write("reasoning", piece.reasoning)
        if piece.text or (piece.finish and not (self._items or piece.calls)):
            yield from self._write("message", piece.text)
        for call in piece.calls:
            named = self._namespaced.get(call.name, {"name": call.name})
            yield from self._open(type="function_call", id=_new_id("fc"), call_id=call.id, **named, arguments="")
            self._items[-1]["arguments"] = call.arguments
            yield self._about_item("function_call_arguments.delta", delta=call.arguments)
            yield self._about_item("function_call_arguments.done", name=named["name"], arguments=call.arguments)
        if piece.finish:
            yield from self._close("incomplete" if piece.finish is Finish.LENGTH else "completed")

    def last_chunks(self) -> list[Json]:
        """See `Reply`."""
        response = self.whole()
        return [self._event(response["status"], response=response)]

    def failure(self, error: ApiError) -> Json:
        """See `Reply`. The official client raises an error only for the nested form."""
        return {**error.to_dict()["error"], **error.to_dict(), "type": "error", "sequence_number": next(self._numbers)}

    def event_text(self, chunk: Json) -> str:
        """See `Reply`."""
        return f"event: {chunk['type']}\ndata: {as_json(chunk)}\n\n"

    def _write(self, kind: str, text: str) -> Iterator[Json]:
        part: Json
        if not self._items or self._items[-1]["type"] != kind:
            if kind == "message":
                yield from self._open(type=kind, id=_new_id("msg"), role="assistant", content=[])
                part = {"type": "output_text", "text": "", "annotations": [], "logprobs": []}
            else:
                yield from self._open(type=kind, id=_new_id("rs"), summary=[], content=[])
                part = {"type": "reasoning_text", "text": ""}
            self._items[-1]["content"].append(part)
            yield self._about_item("content_part.added", content_index=0, part=part)
        part = self._items[-1]["content"][0]
        part["text"] += text
        yield self._about_item(f"{part['type']}.delta", content_index=0, delta=text, logprobs=[])

    def _open(self, **item: Any) -> Iterator[Json]:
        if self._items:
            yield from self._close("completed")
        self._items.append(item | {"status": "in_progress"})
        yield self._about_item("output_item.added", item=self._items[-1])

    def _close(self, status: str) -> Iterator[Json]:
        for part in self._items[-1].get("content", ()):
            yield self._about_item(f"{part['type']}.done", content_index=0, text=part["text"], logprobs=[])
            yield self._about_item("content_part.done", content_index=0, part=part)
        self._items[-1]["status"] = status
        yield self._about_item("output_item.done", item=self._items[-1])

    def _about_item(self, kind: str, **fields: Any) -> Json:
        return self._event(kind, item_id=self._items[-1]["id"], output_index=len(self._items) - 1, **fields)

    def _event(self, kind: str, **fields: Any) -> Json:
        return {"type": f"response.{kind}", "sequence_number": next(self._numbers), **copy.deepcopy(fields)}


def _new_id(prefix: str) -> str:
    return f"{prefix}_{secrets.token_hex(12)}"
