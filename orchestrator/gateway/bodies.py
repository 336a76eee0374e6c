"""What clients send to `/v1/completions` and `/v1/chat/completions`.

A null means the default, and an unknown field is ignored. A known field that would change the answer, and that Tessera
lacks, is refused unless its value is neutral.
"""

from __future__ import annotations

import json
from typing import Annotated, Any, Literal, NoReturn, TypeVar

from pydantic import BaseModel, BeforeValidator, ConfigDict, Field, ValidationError, field_validator, model_validator

from orchestrator.gateway.errors import ApiError

MAX_CHOICES = 16
"""Answers to one request: prompts times `n`."""
MAX_STOPS, MAX_STOP_CHARACTERS = 16, 256
MAX_MESSAGES = 4096
_HEAD = "they would give the model's last stage away"
_UNSUPPORTED: dict[str, tuple[object, ...]] = {
    "frequency_penalty": (0,),
    "presence_penalty": (0,),
    "repetition_penalty": (1,),
    "min_p": (0,),
    "typical_p": (1,),
    "min_tokens": (0,),
    "use_beam_search": (False,),
    "logit_bias": ({},),
    "stop_token_ids": ([],),
    "suffix": ("",),
    "functions": ([],),
    "tools": ([],),
    "tool_choice": ("none", "auto"),
    "function_call": ("none", "auto"),
    "response_format": ({"type": "text"}, {}),
    "modalities": (["text"], []),
    "continue_final_message": (False,),
    "add_generation_prompt": (True,),
    **dict.fromkeys(("audio", "web_search_options", "grammar", "guided_json", "guided_regex", "guided_choice"), ()),
}
"""Field -> its values that change nothing."""


def _whole(value: object) -> object:
    """Some languages write 5 as 5.0."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


Integer = Annotated[int, BeforeValidator(_whole)]


class _Fields(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _without_nulls(cls, given: object) -> object:
        return {name: value for name, value in given.items() if value is not None} if isinstance(given, dict) else given


class StreamOptions(_Fields):
    """Of a request with `stream`."""

    include_usage: bool = False


class Body(_Fields):
    """The fields that both kinds of request have."""

    model: str = ""
    max_tokens: Annotated[Integer, Field(ge=1)] | None = None
    max_completion_tokens: Annotated[Integer, Field(ge=1)] | None = None
    temperature: Annotated[float, Field(ge=0, le=2)] = 1.0
    top_p: Annotated[float, Field(ge=0, le=1)] = 1.0
    seed: Integer | None = None
    n: Annotated[Integer, Field(ge=1, le=MAX_CHOICES)] = 1
    stop: Annotated[list[Annotated[str, Field(max_length=MAX_STOP_CHARACTERS)]], Field(max_length=MAX_STOPS)] = []
    stream: bool = False
    stream_options: StreamOptions = StreamOptions()
    top_k: Annotated[Integer, Field(ge=-1, lt=1 << 31)] = 0
    """This and the next two are extensions, with the names that vLLM has."""
    ignore_eos: bool = False
    return_token_ids: bool = False

    @field_validator("stop", mode="before")
    @classmethod
    def _as_list(cls, given: object) -> object:
        return [given] if isinstance(given, str) else given

    @property
    def limit(self) -> int | None:
        """Tokens of an answer at most; None if the client does not say."""
        return self.max_completion_tokens or self.max_tokens


class CompletionBody(Body):
    """Texts to continue."""

    prompt: list[str | list[int]]
    echo: bool = False

    @field_validator("prompt", mode="before")
    @classmethod
    def _as_prompts(cls, given: object) -> object:
        prompts = [given] if isinstance(given, str) or _are_ids(given) else given
        if not (isinstance(prompts, list) and prompts and all(isinstance(p, str) or _are_ids(p) for p in prompts)):
            raise ValueError("it must be a text, a list of token ids, or a list of those")
        return prompts


def _are_ids(given: object) -> bool:
    return isinstance(given, list) and bool(given) and all(type(one) is int for one in given)


class Turn(_Fields):
    """One message of a conversation."""

    role: Literal["system", "user", "assistant"]
    content: str

    @model_validator(mode="before")
    @classmethod
    def _only_text(cls, given: object) -> object:
        if not isinstance(given, dict):
            return given
        role, content = given.get("role"), given.get("content")
        if role in ("tool", "function") or given.get("tool_calls") or given.get("function_call"):
            raise ValueError("tools are not supported")
        if isinstance(content, list):
            content = "\n".join(map(_text_of, content))
        elif content is None and role == "assistant":
            content = given.get("refusal") or ""
        return {"role": "system" if role == "developer" else role, "content": content}


def _text_of(part: object) -> str:
    if isinstance(part, dict) and part.get("type", "text") in ("text", "input_text", "output_text", "refusal"):
        part = part.get("text", part.get("refusal"))
    if not isinstance(part, str):
        raise ValueError("this model takes only parts of the type text")
    return part


class ChatBody(Body):
    """A conversation to answer."""

    messages: Annotated[list[Turn], Field(min_length=1, max_length=MAX_MESSAGES, fail_fast=True)]


B = TypeVar("B", bound=Body)


def read_body(kind: type[B], content: bytes) -> B:
    """Return a request. Raises ApiError."""
    try:
        given = json.loads(content, parse_constant=_no_number)
    except (ValueError, RecursionError) as error:
        raise ApiError(f"The body is not valid JSON: {error}.", "invalid_json") from None
    if not isinstance(given, dict):
        raise ApiError("The body must be a JSON object.", "invalid_json")
    _check_supported(given)
    try:
        return kind.model_validate(given)
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        field = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in first["loc"]).lstrip(".")
        if first["type"] == "missing":
            raise ApiError(f"The request has no `{field}`.", "missing_required_parameter", field) from None
        why = first["msg"].removeprefix("Value error, ")
        raise ApiError(f"`{field}` is not valid: {why[0].lower()}{why[1:]}.", param=field) from None


def _no_number(name: str) -> NoReturn:
    raise ValueError(f"{name} is no number")


def _check_supported(given: dict[str, Any]) -> None:
    for name in ("logprobs", "top_logprobs", "prompt_logprobs"):
        value = given.get(name)
        if not (value is None or value is False or (name == "top_logprobs" and value == 0)):  # logprobs=0 asks for one
            raise ApiError(f"Tessera returns no `{name}`: {_HEAD}.", "unsupported_parameter", name)
    unused = {"tools"} if given.get("tool_choice") == "none" else set()
    for name, neutral in (_UNSUPPORTED | {"best_of": (1, given.get("n"))}).items():
        if given.get(name) is not None and given[name] not in neutral and name not in unused:
            raise ApiError(f"`{name}` is not supported: leave it out.", "unsupported_parameter", name)
