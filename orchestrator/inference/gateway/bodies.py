"""What clients send to `/v1/completions` and `/v1/chat/completions`.

A null means the default, and an unknown field is ignored. `foreign_fields` lists those of other servers that would
change the answer.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated, Any, Literal, NoReturn, get_type_hints

from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    ValidationError,
    create_model,
    field_validator,
    model_validator,
)

from actors.inference.serving.requests import MAX_ALTERNATIVES, MAX_BIASES, MAX_END_IDS
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.foreign_fields import as_sent, translated
from sharding.sampling_options import MAX_BIAS, SamplingOptions

MAX_CHOICES = 64
"""Answers to one request: prompts times `n`."""
MAX_STOPS = 16
MAX_STOP_CHARACTERS = 256
MAX_MESSAGES = 4096

# The depth is that of the lists and objects in a schema, in a template's variables or in a call's arguments.
MAX_TOOLS = 128
MAX_DEPTH = 64


def _whole(value: object) -> object:
    """Some languages write 5 as 5.0."""
    return int(value) if isinstance(value, float) and value.is_integer() else value


def _shallow(value: dict[str, Any]) -> dict[str, Any]:
    level: list[Any] = [value]
    for _ in range(MAX_DEPTH):
        inner = (one for outer in level for one in (outer.values() if isinstance(outer, dict) else outer))
        if not (level := [one for one in inner if isinstance(one, dict | list)]):
            return value
    raise ValueError(f"it is nested more than {MAX_DEPTH} levels deep")


Integer = Annotated[int, BeforeValidator(_whole)]
Count = Annotated[Integer, Field(ge=0, lt=1 << 31)]
Shallow = Annotated[dict[str, Any], AfterValidator(_shallow)]


class _Fields(BaseModel):
    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False)

    @model_validator(mode="before")
    @classmethod
    def _without_nulls(cls, given: object) -> object:
        return {name: value for name, value in given.items() if value is not None} if isinstance(given, dict) else given


class StreamOptions(_Fields):
    """Of a request with `stream`."""

    include_usage: bool = False


class StructuredOutputs(_Fields):
    """What the answer must match. `response_format` is translated into this."""

    model_config = ConfigDict(extra="forbid")
    json_schema: Annotated[Shallow | None, Field(alias="json")] = None
    regex: str | None = None
    choice: Annotated[list[str], Field(min_length=1, fail_fast=True)] | None = None

    @field_validator("json_schema", mode="before")
    @classmethod
    def _parsed(cls, given: object) -> object:
        return json.loads(given) if isinstance(given, str) else given

    @model_validator(mode="after")
    def _only_one(self) -> StructuredOutputs:
        if len(self.model_fields_set) > 1:
            raise ValueError("it may have only one of json, regex and choice")
        return self


def _sampling_fields() -> dict[str, Any]:
    hints = get_type_hints(SamplingOptions, include_extras=True)
    return {name: (hints[name], default) for name, default in vars(SamplingOptions()).items()}


if TYPE_CHECKING:
    _Sampling = _Fields
else:
    _Sampling = create_model("_Sampling", __base__=_Fields, **_sampling_fields())


class Body(_Sampling, BaseModel):
    """The fields that both kinds of request have. Two of `SamplingOptions` get the limits of OpenAI here."""

    model: str = ""
    max_tokens: Annotated[Integer, Field(ge=1)] | None = None
    max_completion_tokens: Annotated[Integer, Field(ge=1)] | None = None
    temperature: Annotated[float, Field(ge=0, le=2)] = 1.0
    n: Annotated[Integer, Field(ge=1, le=MAX_CHOICES)] = 1
    stop: Annotated[list[Annotated[str, Field(max_length=MAX_STOP_CHARACTERS)]], Field(max_length=MAX_STOPS)] = []
    stream: bool = False
    stream_options: StreamOptions = StreamOptions()
    logit_bias: Annotated[
        dict[Annotated[str, Field(pattern=r"^[0-9]{1,9}$")], Annotated[float, Field(ge=-MAX_BIAS, le=MAX_BIAS)]],
        Field(max_length=MAX_BIASES),
        BeforeValidator(lambda given: given or {}),
    ] = {}
    ignore_eos: bool = False
    """This field and those after it are extensions, with the names of vLLM or llama.cpp where these have one."""
    return_token_ids: bool = False
    stop_token_ids: Annotated[list[Count], Field(max_length=MAX_END_IDS // 2)] = []
    structured_outputs: StructuredOutputs = StructuredOutputs()
    constraint_field: str = "response_format"
    """The name under which the client has sent `structured_outputs`, for messages."""
    cache_prompt: bool = True
    cache_salt: Annotated[str, Field(max_length=256)] = ""
    max_drafts: Count | None = None
    grant: Annotated[str, Field(pattern=r"^[ -~\r\n]*$")] = ""

    @classmethod
    def prepared(cls, given: dict[str, Any]) -> dict[str, Any]:
        """Return what a client has sent with the names that this class has. Raises ApiError."""
        return translated(given, is_chat=issubclass(cls, ChatBody))

    @property
    def alternatives(self) -> int | None:
        """How many alternatives each log-probability should have, or None if the client wants none at all."""
        return None

    @property
    def sampling(self) -> SamplingOptions:
        """How the tokens are to be chosen."""
        return SamplingOptions(**{name: getattr(self, name) for name in vars(SamplingOptions())})

    @field_validator("seed", "top_k", "repeat_last_n", mode="before")
    @classmethod
    def _as_integer(cls, given: object) -> object:
        return _whole(given)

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
    max_tokens: Annotated[Integer, Field(ge=0)] | None = None
    """The maximum number of new tokens. With `echo` it may be 0, to score the prompt."""
    logprobs: Annotated[Integer, Field(ge=0, le=MAX_ALTERNATIVES)] | None = None

    @field_validator("logprobs", mode="before")
    @classmethod
    def _as_number(cls, given: object) -> object:
        return (0 if given else None) if isinstance(given, bool) else given

    @property
    def alternatives(self) -> int | None:
        """See `Body`."""
        return self.logprobs

    @field_validator("prompt", mode="before")
    @classmethod
    def _as_prompts(cls, given: object) -> object:
        prompts = [given] if isinstance(given, str) or _are_ids(given) else given
        if not (isinstance(prompts, list) and prompts and all(isinstance(p, str) or _are_ids(p) for p in prompts)):
            raise ValueError("it must be a text, a list of token ids, or a list of those")
        return prompts


def _are_ids(given: object) -> bool:
    return isinstance(given, list) and bool(given) and all(type(one) is int for one in given)


class FunctionCall(_Fields):
    """The function that a message has called, or that the answer must call."""

    name: str
    arguments: str | Shallow = ""


class EarlierCall(_Fields):
    """A call in a message of the assistant. `tool_choice` has the same form."""

    type: Literal["function"] = "function"
    id: str = ""
    function: FunctionCall


class Function(_Fields):
    """What the model is told about a tool."""

    name: Annotated[str, Field(pattern=r"^[A-Za-z0-9_.-]{1,128}$")]
    description: str = ""
    parameters: Shallow = {"type": "object", "properties": {}}
    strict: bool = False


class Tool(_Fields):
    """A function that the answer may call."""

    type: Literal["function"] = "function"
    function: Function


def can_be_offered(tool: object) -> bool:
    """Whether a tool is a function. One that names no kind at all counts, so that its mistakes are reported."""
    return not isinstance(tool, dict) or not isinstance(tool.get("type"), str) or tool["type"] == "function"


class Turn(_Fields):
    """One message of a conversation."""

    role: Literal["system", "user", "assistant", "tool"]
    content: str
    name: str = ""
    reasoning_content: str = ""
    tool_calls: Annotated[list[EarlierCall], Field(max_length=MAX_TOOLS, fail_fast=True)] = []
    tool_call_id: str = ""

    @model_validator(mode="before")
    @classmethod
    def _only_text(cls, given: object) -> object:
        if not isinstance(given, dict):
            return given
        role = given.get("role")
        content = given.get("content")
        if role == "function" or given.get("function_call"):
            raise ValueError("`function_call` is not supported: use `tools` and `tool_calls`")
        if given.get("images") or given.get("audio"):
            raise ValueError("this model takes only text")
        if given.get("prefix") or given.get("partial"):
            raise ValueError("to have the last message continued, set `continue_final_message` in the request")
        if content is None and (role == "assistant" or (role == "tool" and given.get("tool_call_id"))):
            content = given.get("refusal") or ""
        texts = {
            "content": content,
            "reasoning_content": given.get("reasoning_content") or given.get("reasoning") or "",
        }
        texts = {name: "\n".join(map(_text_of, one)) if isinstance(one, list) else one for name, one in texts.items()}
        return given | texts | {"role": "system" if role == "developer" else role}


def _text_of(part: object) -> str:
    if isinstance(part, dict) and part.get("type", "text") in (
        "text",
        "input_text",
        "output_text",
        "reasoning_text",
        "refusal",
    ):
        part = part.get("text", part.get("refusal"))
    if not isinstance(part, str):
        raise ValueError("this model takes only parts of the type text")
    return part


class ChatBody(Body):
    """A conversation to answer."""

    messages: Annotated[list[Turn], Field(min_length=1, max_length=MAX_MESSAGES, fail_fast=True)]
    tools: Annotated[list[Tool], Field(max_length=MAX_TOOLS, fail_fast=True)] = []
    tool_choice: Literal["none", "auto", "required"] | EarlierCall = "auto"
    parallel_tool_calls: bool = True
    logprobs: bool = False
    top_logprobs: Annotated[Integer, Field(ge=0, le=MAX_ALTERNATIVES)] = 0
    reasoning_effort: Annotated[str, Field(max_length=16)] = ""
    chat_template_kwargs: Shallow = {}
    add_generation_prompt: bool = True
    continue_final_message: bool = False

    @field_validator("tools", mode="before")
    @classmethod
    def _only_functions(cls, given: object) -> object:
        """Agents also send tools that only their vendor's servers have, such as a search, and do without them."""
        return list(filter(can_be_offered, given)) if isinstance(given, list) else given

    @property
    def alternatives(self) -> int | None:
        """See `Body`."""
        return self.top_logprobs if self.logprobs or self.top_logprobs else None

    @property
    def must_call(self) -> bool:
        """Whether the answer has to be a call of a tool."""
        return self.tool_choice not in ("none", "auto")

    def callable_tools(self, *, has_tools: bool) -> list[Function]:
        """Return the tools that the answer may call. Raises ApiError.

        has_tools: whether the model's template has tools. Any other model calls one only if it must.
        """
        tools = [tool.function for tool in self.tools]
        choice = self.tool_choice
        if not self.must_call:
            return tools if has_tools and choice == "auto" else []
        if not (tools := [tool for tool in tools if isinstance(choice, str) or tool.name == choice.function.name]):
            raise ApiError("`tool_choice` asks for a function that `tools` does not have.", param="tool_choice")
        return tools


def read_body[B: Body](kind: type[B], content: bytes) -> B:
    """Return a request. Raises ApiError."""
    try:
        given = json.loads(content, parse_constant=_no_number)
    except (ValueError, RecursionError) as error:
        raise ApiError(f"The body is not valid JSON: {error}.", "invalid_json") from None
    if not isinstance(given, dict):
        raise ApiError("The body must be a JSON object.", "invalid_json")
    try:
        return kind.model_validate(kind.prepared(given))
    except ValidationError as error:
        first = error.errors(include_input=False)[0]
        path = [part for part in first["loc"] if "[" not in str(part)]  # without the members of a union
        field = "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path).lstrip(".")[:200]
        field = as_sent(field, given)
        if first["type"] == "missing":
            raise ApiError(f"The request has no `{field}`.", "missing_required_parameter", field) from None
        why = first["msg"].removeprefix("Value error, ")
        raise ApiError(f"`{field}` is not valid: {why[0].lower()}{why[1:]}.", param=field) from None


def _no_number(name: str) -> NoReturn:
    raise ValueError(f"{name} is no number")
