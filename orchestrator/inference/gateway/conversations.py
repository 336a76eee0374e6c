"""Turns the messages and tools of a request into what the model's chat template expects."""

from __future__ import annotations

import contextlib
import json
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from itertools import takewhile
from typing import Any

from orchestrator.data.errors import DataError
from orchestrator.inference.gateway.bodies import ChatBody, EarlierCall, Turn
from orchestrator.inference.gateway.chat_formats import ChatFormat
from orchestrator.inference.gateway.errors import ApiError
from orchestrator.inference.gateway.vocabulary import Vocabulary

CALL_REQUEST = 'Answer by calling one of these functions, as {"name": ..., "arguments": {...}}:'
"""The text that tells a model whose template has no tools about those that it must call."""
_RESERVED = {"messages", "tools", "add_generation_prompt", "strftime_now", "raise_exception"}


def conversation_ids(body: ChatBody, vocabulary: Vocabulary, context: int) -> list[int]:
    """Return the ids of the prompt. Raises ApiError."""
    has_tools = vocabulary.form.has_tools
    tools = [one.model_dump(exclude={"strict"}) for one in body.callable_tools(has_tools=has_tools)]
    offered = [{"type": "function", "function": tool} for tool in tools] if tools and has_tools else None
    variables = _variables(body, vocabulary)
    turns = body.messages
    if tools and not has_tools:
        listed = "\n".join(json.dumps(tool, ensure_ascii=False) for tool in tools)
        turns = [
            *turns[:-1],
            turns[-1].model_copy(update={"content": f"{turns[-1].content}\n\n{CALL_REQUEST}\n{listed}"}),
        ]

    def render(messages: Messages) -> str:
        opens = body.add_generation_prompt and not body.continue_final_message
        return vocabulary.tokenizer.template.render(
            messages, add_generation_prompt=opens, tools=offered, variables=variables
        )

    return vocabulary.chat_ids(
        _fitting(turns, vocabulary.form, render) if vocabulary.is_chat else [],
        context,
        tools=offered,
        variables=variables,
        add_generation_prompt=body.add_generation_prompt,
        continues=body.continue_final_message,
    )


def _fitting(turns: list[Turn], form: ChatFormat, render: Callable[[Messages], str]) -> Messages:
    """Return the first variant of the messages whose texts the template renders in full.

    Raises ApiError if it drops a text of every variant that it accepts. If it accepts none, the first is returned, so
    that the client gets the template's error.
    """
    marked = [one.model_copy(update={"content": one.content and _mark_of(number)}) for number, one in enumerate(turns)]
    tried: list[Messages] = []
    lost: list[int] = []
    for messages, marks in zip(_all_forms(turns, form), _all_forms(marked, form), strict=True):
        if marks not in tried:
            tried.append(marks)
            if (missing := left_out(marks, render)) == []:
                return messages
            lost = lost or missing or []
    if lost:
        field = f"messages[{lost[0]}]"
        raise ApiError(f"This model's chat template would leave the text of `{field}` out.", param=field)
    return next(_all_forms(turns, form))


def _all_forms(turns: list[Turn], form: ChatFormat) -> Iterator[Messages]:
    if form.has_tools:
        yield from forms(_with_tools(turns, form))
    yield from forms(_as_text(turns))


def _variables(body: ChatBody, vocabulary: Vocabulary) -> dict[str, Any]:
    given = body.chat_template_kwargs
    effort = body.reasoning_effort
    if reserved := sorted(given.keys() & {*_RESERVED, *vocabulary.tokenizer.special_tokens}):
        raise ApiError(f"`chat_template_kwargs` cannot set `{reserved[0]}`.", param="chat_template_kwargs")
    if not effort or vocabulary.form.reasoning is None:
        return given
    variables = {"reasoning_effort": effort, "enable_thinking": effort != "none"}
    if not any(name in vocabulary.tokenizer.template.source for name in variables):
        text = "This model's template cannot change how much it reasons: leave `reasoning_effort` out."
        raise ApiError(text, "unsupported_parameter", "reasoning_effort")
    return variables | given


def _function(call: EarlierCall) -> dict[str, Any]:
    """Clients send arguments as a text, and templates expect an object."""
    arguments = call.function.arguments or {}
    if isinstance(arguments, str):
        with contextlib.suppress(ValueError):
            arguments = json.loads(arguments)
    return {"name": call.function.name, "arguments": arguments}


def _message(turn: Turn) -> dict[str, Any]:
    message = turn.model_dump(exclude_defaults=True, exclude={"tool_calls"})
    return message | {"thinking": turn.reasoning_content} if turn.reasoning_content else message


def _with_calls(turn: Turn) -> dict[str, Any]:
    calls = [{"id": call.id, "type": "function", "function": _function(call)} for call in turn.tool_calls]
    return _message(turn) | ({"tool_calls": calls} if calls else {})


def _with_tools(turns: list[Turn], form: ChatFormat) -> list[dict[str, Any]]:
    """Convert the turns, which may repeat the gateway's earlier tool calls and reasoning, for a template with tools."""
    if not form.has_text_beside_reasoning:
        turns = list(map(_with_one_text, turns))
    return list(map(_with_calls, turns if form.has_parallel_calls else _one_call_each(turns)))


def _with_one_text(turn: Turn) -> Turn:
    if not (turn.tool_calls and turn.content and turn.reasoning_content):
        return turn
    text = f"{turn.reasoning_content}\n\n{turn.content}"
    return turn.model_copy(update={"content": text, "reasoning_content": ""})


def _one_call_each(turns: list[Turn]) -> Iterator[Turn]:
    """Give each call a turn of its own, which its result follows."""
    waiting = deque(turns)
    while waiting:
        turn = waiting.popleft()
        if len(turn.tool_calls) < 2:
            yield turn
            continue
        results = []
        while waiting and waiting[0].role == "tool":
            results.append(waiting.popleft())
        ids = {call.id for call in turn.tool_calls}
        for call in turn.tool_calls:
            yield turn.model_copy(update={"tool_calls": [call]})
            turn = turn.model_copy(update={"content": "", "reasoning_content": ""})
            own = [at for at, one in enumerate(results) if one.tool_call_id == call.id or one.tool_call_id not in ids]
            if own:
                yield results.pop(own[0])
        yield from results


def _as_text(turns: list[Turn]) -> list[dict[str, Any]]:
    """A template without tools would drop earlier calls, and may insist that user and assistant alternate."""
    messages: list[dict[str, Any]] = []
    for before, turn in zip([turns[0], *turns], turns, strict=False):
        calls = [json.dumps(_function(call), ensure_ascii=False) for call in turn.tool_calls]
        message = _message(turn) | {"content": "\n".join(filter(None, [turn.content, *calls]))}
        if turn.role == "tool":
            message = {"role": "user", "content": f"The function has returned: {turn.content}"}
        if messages and before.role == "tool" and message["role"] == "user":
            messages[-1]["content"] += f"\n{message['content']}"
        else:
            messages.append(message)
    return messages


# Brings messages into the form nearest to the client's in which a chat template writes the text of each.
#
# Templates refuse a second system message or two user messages in a row, and some leave such a message out without a
# word. Which form a template takes is found by trying it, with a mark in the place of each text.

Messages = list[dict[str, Any]]
_MARK = re.compile(r"text(\d+)mark")


def _mark_of(number: int) -> str:
    """Return what stands for the text of a request's message while the forms are tried."""
    return f"text{number}mark"


def left_out(marked: Messages, render: Callable[[Messages], str]) -> list[int] | None:
    """Return the numbers of the marks that a template does not write, or None if it refuses the messages."""
    try:
        written = set(_MARK.findall(render(marked)))
    except DataError:
        return None
    return [int(one) for message in marked for one in _MARK.findall(message["content"]) if one not in written]


def forms(messages: Messages) -> Iterator[Messages]:
    """Yield the messages as they are, and then more and more changed. All texts stay, in their order."""
    for change in (list, _one_system, _alternating, _user_first, _no_system):
        messages = change(messages)
        yield messages
        yield _texts_before_calls(messages)


def _joined(messages: Sequence[dict[str, Any]], role: str) -> dict[str, Any]:
    text = "\n\n".join(filter(None, (one["content"] for one in messages)))
    return {name: value for one in messages for name, value in one.items()} | {"role": role, "content": text}


def _one_system(messages: Messages) -> Messages:
    """A later system message becomes the user's. Moving it to the front would spoil the cache of all earlier turns."""
    first = list(takewhile(lambda one: one["role"] == "system", messages))
    rest = [one | {"role": "user"} if one["role"] == "system" else one for one in messages[len(first) :]]
    return [_joined(first, "system"), *rest] if first else rest


def _alternating(messages: Messages) -> Messages:
    runs: list[Messages] = []
    for one in messages:
        last = runs[-1][-1] if runs else {}
        if last.get("role") == one["role"] != "tool" and not last.get("tool_calls"):
            runs[-1].append(one)
        else:
            runs.append([one])
    return [_joined(run, run[0]["role"]) for run in runs]


def _user_first(messages: Messages) -> Messages:
    """Front ends let the assistant greet first."""
    place = int(messages[0]["role"] == "system")
    if messages[place:] and messages[place]["role"] == "user":
        return messages
    return [*messages[:place], {"role": "user", "content": ""}, *messages[place:]]


def _no_system(messages: Messages) -> Messages:
    return _alternating([one | {"role": "user"} if one["role"] == "system" else one for one in messages])


def _texts_before_calls(messages: Messages) -> Messages:
    """Llama 3's template writes only the call of a message that also has a text."""
    apart = []
    for one in messages:
        if one.get("tool_calls") and one["content"]:
            apart += [{"role": one["role"], "content": one["content"]}, one | {"content": ""}]
        else:
            apart.append(one)
    return apart
