"""Divides the text of an answer, as it comes, into reasoning, content and calls of tools.

Text that may be the beginning of a mark is held back. A call is returned when it is complete. What only looks like a
call is returned as content, so nothing that the model has written is lost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from orchestrator.gateway.chat_formats import ChatFormat
from orchestrator.gateway.tool_calls import Schemas, ToolCall, read_calls


@dataclass
class Parts:
    """What has become certain."""

    reasoning: str = ""
    content: str = ""
    calls: tuple[ToolCall, ...] = ()


class AnswerParts:
    """A state machine. Each state is a method that returns whether the next state should go on with the text.

    Args:
        form: of the model.
        tools: those that it may call.
        is_reasoning: whether the prompt has already opened the reasoning.
        is_parallel: whether it may call more than one tool.
    """

    def __init__(
        self, form: ChatFormat, tools: Schemas, *, is_reasoning: bool = False, is_parallel: bool = True
    ) -> None:
        self._form, self._tools, self._is_parallel = form, tools, is_parallel
        self._state: Callable[[], bool] = self._reasoning if is_reasoning else self._beginning
        self._held, self._opener, self._parts = "", "", Parts()
        self._skips_space, self._is_last, self._searched = is_reasoning, False, 0
        self.has_called = False

    @property
    def is_complete(self) -> bool:
        """Whether the one call that is allowed has been made."""
        return self.has_called and not self._is_parallel

    def add(self, text: str, *, is_last: bool = False) -> Parts:
        """Take the next text."""
        self._held, self._parts, self._is_last = self._held + text, Parts(), is_last
        while not self.is_complete:
            if self._skips_space:
                self._held = self._held.lstrip()
                self._skips_space = not self._held
            if not self._state():
                break
        return self._parts

    def _beginning(self) -> bool:
        text, reasoning = self._held.lstrip(), self._form.reasoning
        marks = {reasoning.opener: self._reasoning, reasoning.before_answer: self._content} if reasoning else {}
        if self._tools and not self._form.calls.openers:
            marks["{"] = self._call
        for mark, state in marks.items():
            if mark and text.startswith(mark):
                if state != self._call:
                    self._held, self._skips_space = text[len(mark) :], True
                self._state = state
                return True
        if not self._is_last and any(mark.startswith(text) for mark in marks):
            return False
        self._state = self._content
        return True

    def _reasoning(self) -> bool:
        assert self._form.reasoning is not None
        text, mark = self._until([self._form.reasoning.closer])
        self._parts.reasoning += text
        if mark:
            self._state, self._skips_space = self._beginning, True
        return bool(mark)

    def _content(self) -> bool:
        text, self._opener = self._until(self._form.calls.openers if self._tools else ())
        self._parts.content += text
        if self._opener:
            self._state, self._searched = self._call, 0
        return bool(self._opener)

    def _call(self) -> bool:
        closer, openers = self._form.calls.closer, self._form.calls.openers
        end = self._held.find(closer or openers[0], self._searched) if openers else -1
        if end < 0 and not self._is_last:
            return False
        text = self._held if end < 0 else self._held[:end]
        if calls := read_calls(text, self._tools):
            self._parts.calls += tuple(calls if self._is_parallel else calls[:1])
            self._held, self._state = self._held[len(text) + len(closer) :], self._content
            self.has_called = self._skips_space = True
        elif end >= 0:  # the mark may be a part of an argument
            self._searched = end + 1
        else:
            self._parts.content += self._opener
            self._state = self._content
        return True

    def _until(self, marks: Sequence[str]) -> tuple[str, str]:
        """Remove and return the text before the first mark, and that mark with the space before it, if it has come."""
        held = self._held
        if found := [(held.find(mark), mark) for mark in marks if mark in held]:
            place, mark = min(found)
            text, self._held = held[:place].rstrip(), held[place + len(mark) :]
            return text, held[len(text) : place] + mark
        text = held
        if marks and not self._is_last:
            places = range(max(0, len(held) - max(map(len, marks))), len(held) + 1)
            text = held[: next(at for at in places if any(mark.startswith(held[at:]) for mark in marks))].rstrip()
        self._held = held[len(text) :]
        return text, ""
