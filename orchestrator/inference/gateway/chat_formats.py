"""How families of models mark their reasoning and their calls of tools. A model's chat template says which it uses."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_template import ChatTemplate


@dataclass(frozen=True)
class CallFormat:
    """The marks around a call. Without `openers`, an answer that calls a tool consists of nothing but its JSON."""

    openers: tuple[str, ...] = ()
    closer: str = ""
    """The mark that ends a call. Without one, a call ends with the next one or with the answer."""
    forced: str = '{"name": "NAME", "arguments": JSON}'
    """What a grammar makes the model write between the marks."""
    inner: str = ""
    """The names of further special tokens that a call can have."""


@dataclass(frozen=True)
class ReasoningFormat:
    """The marks around the reasoning with which an answer may begin."""

    opener: str
    closer: str
    before_answer: str = ""
    has_headers: bool = False
    """Whether an answer consists of messages, each with a header that names its channel and its recipient."""


PLAIN_CALLS = CallFormat()
CALL_FORMATS = {
    "<tool_call>": CallFormat(
        ("<tool_call>",), "</tool_call>", f"\n{PLAIN_CALLS.forced}\n", "<arg_key></arg_key><arg_value></arg_value>"
    ),
    "[ARGS]": CallFormat(("[TOOL_CALLS]",), forced="NAME[ARGS]JSON", inner="[CALL_ID]"),
    "[TOOL_CALLS]": CallFormat(("[TOOL_CALLS]",), forced=f"[{PLAIN_CALLS.forced}]"),
    "<|channel|>": CallFormat(("<|channel|>commentary to=functions.", "to=functions."), "", "NAME json<|message|>JSON"),
    "<|tool_call>": CallFormat(("<|tool_call>",), "<tool_call|>", inner='<|"|>'),
    "<|tool_call|>": CallFormat(("<|tool_call|>",), forced=f"[{PLAIN_CALLS.forced}]"),
    "<|tool_call_start|>": CallFormat(("<|tool_call_start|>",), "<|tool_call_end|>"),
    "<function_calls>": CallFormat(("<function_calls>",), "</function_calls>"),
    "ipython": CallFormat(forced='{"name": "NAME", "parameters": JSON}'),
}
"""A text in the template -> its format. They are those of Qwen and GLM, Mistral (two), gpt-oss, Gemma 4, Granite 3,
LFM, OLMo 3 and Llama 3."""
REASONING_FORMATS = {
    "think>": ReasoningFormat("<think>", "</think>"),
    "[THINK]": ReasoningFormat("[THINK]", "[/THINK]"),
    "<|channel|>": ReasoningFormat(
        "<|channel|>analysis<|message|>", "<|end|><|start|>assistant", "<|channel|>final<|message|>", has_headers=True
    ),
    "<|channel>": ReasoningFormat("<|channel>thought", "<channel|>"),
}
HEADER_MARKS = ("<|start|>", "<|channel|>", "<|constrain|>", "<|message|>")
MESSAGE_ENDS = ("<|end|>", "<|call|>", "<|return|>")
"""The marks that end a message of gpt-oss."""
_PROBE = {"name": "probed_tool", "description": "", "parameters": {"type": "object", "properties": {}}}


@dataclass(frozen=True)
class ChatFormat:
    """What one model writes beside its text."""

    has_tools: bool = False
    """Whether its template shows it the tools."""
    calls: CallFormat = PLAIN_CALLS
    reasoning: ReasoningFormat | None = None
    has_parallel_calls: bool = True
    """Whether its template writes all calls of an earlier message. Some write only the first, or refuse a second."""
    has_text_beside_reasoning: bool = True
    """Whether its template takes an earlier message that has text, reasoning and a call."""

    @staticmethod
    def of(template: ChatTemplate) -> ChatFormat:
        """Return the format of the model that has this template."""
        has_tools = "probed_tool" in _probed(template)
        source = (template.tool_source or template.source) if has_tools else ""
        calls = next((one for mark, one in CALL_FORMATS.items() if mark in source), PLAIN_CALLS)
        reasoning = next((one for mark, one in REASONING_FORMATS.items() if mark in template.source), None)
        first = _probed_call("firstcall")
        has_calls = "firstcall" in _probed(template, content="", tool_calls=[first])
        is_parallel = "othercall" in _probed(template, content="", tool_calls=[first, _probed_call("othercall")])
        takes_all = bool(_probed(template, content="a", thinking="b", reasoning_content="b", tool_calls=[first]))
        return ChatFormat(has_tools, calls, reasoning, is_parallel or not has_calls, takes_all or not has_calls)

    @property
    def marks(self) -> str:
        """A text that has the names of all tokens which a parser must see."""
        marks = [*self.calls.openers, self.calls.closer, self.calls.forced, self.calls.inner]
        if reasoning := self.reasoning:
            marks += [reasoning.opener, reasoning.closer, reasoning.before_answer]
            marks += [*HEADER_MARKS, *MESSAGE_ENDS] if reasoning.has_headers else []
        return " ".join(marks)


def _probed_call(name: str) -> dict[str, Any]:
    return {"id": name, "type": "function", "function": {"name": name, "arguments": {}}}


def _probed(template: ChatTemplate, **answer: Any) -> str:
    """Return what the template writes for a question with a tool and this answer, or nothing if it refuses."""
    messages = [{"role": "user", "content": "?"}, *([{"role": "assistant", **answer}] if answer else [])]
    try:
        return template.render(messages, tools=[{"type": "function", "function": _PROBE}])
    except DataError:
        return ""
