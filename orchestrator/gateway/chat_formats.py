"""How families of models mark their reasoning and their calls of tools. A model's chat template says which it uses."""

from __future__ import annotations

from dataclasses import dataclass

from orchestrator.data.errors import DataError
from orchestrator.data.tokens.chat_template import ChatTemplate


@dataclass(frozen=True)
class CallFormat:
    """The marks around a call. Without `openers`, an answer that calls a tool consists of nothing but its JSON."""

    openers: tuple[str, ...] = ()
    closer: str = ""
    """Without one, a call ends with the next one or with the answer."""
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
        "<|channel|>analysis<|message|>", "<|end|><|start|>assistant", "<|channel|>final<|message|>"
    ),
    "<|channel>": ReasoningFormat("<|channel>thought", "<channel|>"),
}
_PROBE = {"name": "probed_tool", "description": "", "parameters": {"type": "object", "properties": {}}}


@dataclass(frozen=True)
class ChatFormat:
    """What one model writes beside its text."""

    has_tools: bool = False
    """Whether its template shows it the tools."""
    calls: CallFormat = PLAIN_CALLS
    reasoning: ReasoningFormat | None = None

    @staticmethod
    def of(template: ChatTemplate) -> ChatFormat:
        """Return the format of the model that has this template."""
        try:
            text = template.render([{"role": "user", "content": "?"}], tools=[{"type": "function", "function": _PROBE}])
        except DataError:
            text = ""
        has_tools = "probed_tool" in text
        calls = next((one for mark, one in CALL_FORMATS.items() if has_tools and mark in template.source), PLAIN_CALLS)
        reasoning = next((one for mark, one in REASONING_FORMATS.items() if mark in template.source), None)
        return ChatFormat(has_tools, calls, reasoning)

    @property
    def marks(self) -> str:
        """A text that has the names of all tokens which a parser must see."""
        calls, reasoning = self.calls, vars(self.reasoning).values() if self.reasoning else ()
        return " ".join((*calls.openers, calls.closer, calls.forced, calls.inner, *reasoning))
