"""Renders a model's chat template, with the result that transformers has."""

from __future__ import annotations

import datetime
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn

import jinja2
import jinja2.ext
import jinja2.nodes
import jinja2.parser
import jinja2.runtime
from jinja2.sandbox import ImmutableSandboxedEnvironment

from orchestrator.data.errors import DataError
from orchestrator.data.tokens.tokenizer import TOOL_TEMPLATE, SubwordTokenizer

Message = Mapping[str, Any]
"""A message of a chat. It has `role` and `content`, and may have more, such as `tool_calls`."""

TODAY = datetime.datetime(2024, 7, 26)
"""The date for templates that write one. The real one would give other tokens at each site and on each day. This is
the one that Llama 3's templates write when they get none."""
PLAIN_TEMPLATE = (
    "{% for message in messages %}"
    "{{ message.role | capitalize }}{{ ':\\n' }}"
    "{% if message.role == 'assistant' %}"
    "{% generation %}{{ message.content }}{{ eos_token or '\\n' }}{% endgeneration %}"
    "{% else %}{{ message.content }}{% endif %}{{ '\\n' }}"
    "{% endfor %}"
    "{% if add_generation_prompt %}{{ 'Assistant:\\n' }}{% endif %}"
)
"""The chat template for tokenizers that have none. It needs no token but the one that ends a text."""
_AROUND_GENERATION = "tessera_around_generation"


class TemplateError(DataError):
    """A template is invalid, or refuses a conversation. Example: its roles must alternate, and they do not."""


class ChatTemplate:
    """A Jinja template. It may come from anybody, so it runs in a sandbox.

    Args:
        source: the template's text.
        special_tokens: its variables, such as `eos_token`.
        tool_source: the text of another template for conversations with tools, if the model has one.
    """

    def __init__(self, source: str, special_tokens: Mapping[str, str], tool_source: str = "") -> None:
        """Raise TemplateError when the text is no template."""
        self.source = source
        self.tool_source = tool_source
        self._special_tokens = dict(special_tokens)
        environment = ImmutableSandboxedEnvironment(
            trim_blocks=True, lstrip_blocks=True, extensions=[_Generation, jinja2.ext.loopcontrols]
        )
        environment.filters["tojson"] = _to_json
        environment.globals.update(raise_exception=_refuse, strftime_now=TODAY.strftime)
        try:
            self._compiled = environment.from_string(source)
            self._for_tools = environment.from_string(tool_source) if tool_source else self._compiled
        except jinja2.TemplateSyntaxError as error:
            raise TemplateError(
                f"the chat template of data.tokenizer is not valid in its line {error.lineno} ({error.message})."
            ) from error

    def render(
        self,
        messages: Sequence[Message],
        *,
        add_generation_prompt: bool = False,
        tools: Sequence[Any] | None = None,
        around_generation: tuple[str, str] = ("", ""),
        variables: Mapping[str, Any] | None = None,
    ) -> str:
        """Return the text of a conversation. Raises TemplateError.

        Args:
            messages: its turns.
            add_generation_prompt: end with what precedes an answer.
            tools: descriptions of the functions that answers may call.
            around_generation: written before and after each `{% generation %}` block.
            variables: further ones for the template, such as `enable_thinking`.
        """
        try:
            return (self._for_tools if tools else self._compiled).render(
                {**self._special_tokens, **(variables or {})},
                messages=list(messages),
                tools=tools,
                documents=None,
                add_generation_prompt=add_generation_prompt,
                **{_AROUND_GENERATION: around_generation},
            )
        except Exception as error:  # an expression of a template can raise anything
            reason = " ".join(str(error).split()).rstrip(".") or type(error).__name__
            raise TemplateError(f"the chat template refuses the conversation ({reason})") from error


def template_source(tokenizer: SubwordTokenizer) -> str:
    """Return the text of a tokenizer's own template, or else of the plain one."""
    beginning = "" if tokenizer.beginning is None else "{{ bos_token }}"
    return str(tokenizer.settings.get("chat_template") or beginning + PLAIN_TEMPLATE)


def template_of(tokenizer: SubwordTokenizer, special_tokens: Mapping[str, str]) -> ChatTemplate:
    """Return the template of `template_source`, with these variables. Raises TemplateError when it is invalid."""
    return ChatTemplate(template_source(tokenizer), special_tokens, tokenizer.settings.get(TOOL_TEMPLATE, ""))


class _Generation(jinja2.ext.Extension):
    """`{% generation %}` ... `{% endgeneration %}`, with which a template marks the answers."""

    tags = {"generation"}  # noqa: RUF012 (Jinja declares it for instances)

    def parse(self, parser: jinja2.parser.Parser) -> jinja2.nodes.Node:
        """Return a node that passes the block's text through `_surround`."""
        line = next(parser.stream).lineno
        block = parser.parse_statements(("name:endgeneration",), drop_needle=True)
        call = self.call_method("_surround", [jinja2.nodes.ContextReference()])
        return jinja2.nodes.CallBlock(call, [], [], block).set_lineno(line)

    def _surround(self, context: jinja2.runtime.Context, caller: Callable[[], str]) -> str:
        before, after = context[_AROUND_GENERATION]
        return f"{before}{caller()}{after}"


def _to_json(
    value: object,
    ensure_ascii: bool = False,
    indent: int | None = None,
    separators: tuple[str, str] | None = None,
    sort_keys: bool = False,
) -> str:
    """Replace Jinja's filter, which escapes for HTML and sorts keys."""
    return json.dumps(value, ensure_ascii=ensure_ascii, indent=indent, separators=separators, sort_keys=sort_keys)


def _refuse(reason: str) -> NoReturn:
    raise jinja2.TemplateError(reason)
