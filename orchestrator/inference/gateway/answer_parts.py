"""Divides the text of an answer, as it comes, into reasoning, content and calls of tools.

The text passes three steps: its reasoning is separated, the rest ends at the first stop string, and calls are read from
that. A call is returned when it is complete. What only looks like a call is returned as content.
"""

from __future__ import annotations

import re
from dataclasses import dataclass

from orchestrator.inference.gateway.answer_sections import HeadedSections, HeldText, MarkedSections, Section
from orchestrator.inference.gateway.answer_text import StopStrings, without_stand_ins
from orchestrator.inference.gateway.chat_formats import CallFormat, ChatFormat
from orchestrator.inference.gateway.tool_calls import Schemas, ToolCall, read_calls

_BEGINS_CALL = re.compile(r"\s*(?:[\[{<]|call:|[\w.-]+\s*[(\[{<])")


@dataclass
class Parts:
    """What has become certain."""

    reasoning: str = ""
    content: str = ""
    calls: tuple[ToolCall, ...] = ()


class AnswerParts:
    """Takes the text of one answer.

    Args:
        form: of the model.
        tools: those that it may call.
        is_reasoning: whether the prompt has already opened the reasoning.
        is_parallel: whether it may call more than one tool.
        stops: they end the answer, and do not act within the reasoning.
    """

    def __init__(
        self,
        form: ChatFormat,
        tools: Schemas,
        *,
        is_reasoning: bool = False,
        is_parallel: bool = True,
        stops: StopStrings | None = None,
    ) -> None:
        has_headers = form.reasoning is not None and form.reasoning.has_headers
        self._sections: HeadedSections | MarkedSections = (
            HeadedSections(tools, is_reasoning=is_reasoning)
            if has_headers
            else MarkedSections(form.reasoning, is_reasoning=is_reasoning)
        )
        self._tools = tools
        self._closer = form.calls.closer
        self._stops = stops or StopStrings(())
        self._calls = _Calls(form.calls, {} if has_headers else tools, is_parallel)
        self._is_parallel = is_parallel
        self.has_called = False

    @property
    def is_complete(self) -> bool:
        """Whether a stop string has come, or the one call that is allowed has been made."""
        return bool(self._stops.found) or (self.has_called and not self._is_parallel)

    def add(self, text: str, *, is_last: bool = False, is_cut: bool = False) -> Parts:
        """Take the next text. `is_cut` says that a limit has ended the answer, and not the model."""
        parts = Parts()
        for section, piece in self._sections.add(text, is_last=is_last):
            if self.is_complete:
                break
            if section is Section.REASONING:
                parts.reasoning += without_stand_ins(piece)
            elif section is Section.ANSWER or (section is Section.END_OF_REASONING and piece in self._stops):
                self._answer(parts, piece)
            elif section is not Section.END_OF_REASONING:
                self._message_to_tool(parts, piece, is_cut and section is Section.LAST_MESSAGE_TO_TOOL)
        if is_last and not self.is_complete:
            self._answer(parts, "", is_last=True, is_cut=is_cut)
        return parts

    def _answer(self, parts: Parts, text: str, *, is_last: bool = False, is_cut: bool = False) -> None:
        text = self._stops.add(text, is_last=is_last)
        stop = self._stops.found
        is_closer = bool(self._closer) and stop.strip().startswith(self._closer)
        self._calls.add(parts, text, is_last=is_last or bool(stop), is_cut=is_cut, is_closed=is_closer)
        self.has_called |= bool(parts.calls)

    def _message_to_tool(self, parts: Parts, message: str, is_cut: bool) -> None:
        self._answer(parts, "", is_last=True)
        arguments = message.partition("<|message|>")[2]
        kept = self._stops.add(arguments, is_last=True)
        if is_cut or kept.strip() != without_stand_ins(arguments).strip():
            parts.content += kept
        else:
            parts.calls += tuple(read_calls(without_stand_ins(message), self._tools))
            self.has_called = True


class _Calls(HeldText):
    """Finds the calls in the text of an answer."""

    def __init__(self, form: CallFormat, tools: Schemas, is_parallel: bool) -> None:
        super().__init__(self._only_text if not tools else self._content if form.openers else self._beginning)
        self._form = form
        self._tools = tools
        self._is_parallel = is_parallel
        self._parts = Parts()
        self._opener = ""
        self._searched = 0
        self._is_cut = False
        self._is_closed = False

    def add(self, parts: Parts, text: str, *, is_last: bool, is_cut: bool, is_closed: bool) -> None:
        """Add what has become certain to `parts`. `is_closed`: a closing mark has followed, as a stop string."""
        self._parts = parts
        self._is_cut = is_cut
        self._is_closed = is_closed
        self._run(text, is_last)

    def _beginning(self) -> bool:
        if self._held.lstrip().startswith("{"):
            self._state = self._call
        elif self._may_become(["{"]):
            return False
        else:
            self._state = self._only_text
        return True

    def _only_text(self) -> bool:
        self._parts.content += self._until(())[0]
        return False

    def _content(self) -> bool:
        text, self._opener = self._until(self._form.openers)
        self._parts.content += text
        if self._opener:
            self._state = self._call
            self._searched = 0
        return bool(self._opener)

    def _call(self) -> bool:
        closer = self._form.closer
        end = self._held.find(closer or self._form.openers[0], self._searched) if self._form.openers else -1
        if end < 0 and not self._is_last:
            return False
        text = self._held if end < 0 else self._held[:end]
        has_ended = end >= 0 or (self._is_closed if closer else not self._is_cut)
        if has_ended and (calls := read_calls(text, self._tools, is_closed=bool(closer))):
            self._parts.calls += tuple(calls if self._is_parallel else calls[:1])
            self._held = self._held[len(text) + len(closer) :]
            self._state = self._content
            self._skips_space = True
            return self._is_parallel
        if end >= 0:  # the mark may be a part of an argument
            self._searched = end + 1
        else:
            self._parts.content += self._opener
            self._state = self._only_text if self._is_unfinished() else self._content
        return True

    def _is_unfinished(self) -> bool:
        """Whether a later opening mark is within a call that has failed. It may then be an example in an argument."""
        before = self._held.partition(self._form.openers[0])[0] if self._form.openers else self._held
        return bool(_BEGINS_CALL.match(before)) and not (self._form.closer and self._form.closer in before)
