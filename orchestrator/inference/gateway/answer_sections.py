"""Separates a model's reasoning from its answer as the text comes, and removes the marks and headers around them.

Text that may be the beginning of a mark is held back, so the result does not depend on the borders of tokens.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from enum import Enum, auto

from orchestrator.inference.gateway.answer_text import without_stand_ins
from orchestrator.inference.gateway.chat_formats import HEADER_MARKS, MESSAGE_ENDS, ReasoningFormat
from orchestrator.inference.gateway.tool_calls import Schemas, read_calls

MAX_HEADER = 256
"""The maximum length of a header, in characters. A header without its closing mark ends where its known words do."""
_HEADER = re.compile(
    r"(?:\s*(?:<\|start\|>\s*(?:assistant|\w*)|<\|channel\|>\s*(?:analysis|commentary|final|\w*)"
    r"|to=[\w.-]*|<\|constrain\|>\s*\w*))*"
)
_CUT_WORD = re.compile(r"\s*\w*\s*(?:<[|\w]*)?")


class Section(Enum):
    """What a piece of text is."""

    REASONING = auto()
    END_OF_REASONING = auto()
    """The text is the mark that has closed it."""
    ANSWER = auto()
    MESSAGE_TO_TOOL = auto()
    """A whole message with a recipient: the name of the tool, `<|message|>`, and the arguments."""
    LAST_MESSAGE_TO_TOOL = auto()
    """The same, if only the end of the answer has closed it."""


class HeldText:
    """The text that a state machine has not used yet. Each state returns whether the next one should go on with it."""

    def __init__(self, state: Callable[[], bool]) -> None:
        self._state = state
        self._held = ""
        self._skips_space = False
        self._is_last = False

    def _run(self, text: str, is_last: bool) -> None:
        self._held += text
        self._is_last = is_last
        while True:
            if self._skips_space:
                self._held = self._held.lstrip()
                self._skips_space = not self._held
            if not self._state():
                break

    def _may_become(self, marks: Sequence[str]) -> bool:
        """Whether further text could make the held text begin with one of these marks."""
        return not self._is_last and any(mark.startswith(self._held.lstrip()) for mark in marks)

    def _until(self, marks: Sequence[str]) -> tuple[str, str]:
        """Remove and return the text before the first mark, and that mark with the space before it, if it has come."""
        held = self._held
        if found := [(held.find(mark), mark) for mark in marks if mark in held]:
            place, mark = min(found)
            text = held[:place].rstrip()
            self._held = held[place + len(mark) :]
            return text, held[len(text) : place] + mark
        text = held
        if marks and not self._is_last:
            places = range(max(0, len(held) - max(map(len, marks))), len(held) + 1)
            text = held[: next(at for at in places if any(mark.startswith(held[at:]) for mark in marks))].rstrip()
        self._held = held[len(text) :]
        return text, ""


class MarkedSections(HeldText):
    """An answer that may begin with reasoning between two marks.

    Args:
        form: of the model, or None if it does not reason.
        is_reasoning: whether the prompt has already opened the reasoning.
    """

    def __init__(self, form: ReasoningFormat | None, *, is_reasoning: bool) -> None:
        super().__init__(self._answer if form is None else self._reasoning if is_reasoning else self._beginning)
        self._form = form or ReasoningFormat("", "")
        self._skips_space = is_reasoning
        self._found: list[tuple[Section, str]] = []

    def add(self, text: str, *, is_last: bool) -> list[tuple[Section, str]]:
        """Take the next text, and return what has become certain."""
        self._found = []
        self._run(text, is_last)
        return self._found

    def _beginning(self) -> bool:
        text = self._held.lstrip()
        marks = {self._form.opener: self._reasoning, self._form.closer: self._beginning}  # the second for none at all
        for mark, state in marks.items():
            if text.startswith(mark):
                self._held = text.removeprefix(mark)
                self._state = state
                self._skips_space = True
                return True
        if self._may_become(list(marks)):
            return False
        self._state = self._answer
        return True

    def _reasoning(self) -> bool:
        text, mark = self._until([self._form.closer])
        self._found.append((Section.REASONING, text))
        if mark:
            self._found.append((Section.END_OF_REASONING, self._form.closer))
            self._state = self._beginning
            self._skips_space = True
        return bool(mark)

    def _answer(self) -> bool:
        self._found.append((Section.ANSWER, self._until(())[0]))
        return False


class HeadedSections(HeldText):
    """An answer of gpt-oss. It consists of messages whose headers name a channel, a recipient and a format.

    Args:
        tools: those that the model may call.
        is_reasoning: whether the prompt has already opened the reasoning.
    """

    def __init__(self, tools: Schemas, *, is_reasoning: bool) -> None:
        super().__init__(self._text if is_reasoning else self._header)
        self._tools = tools
        self._section = Section.REASONING
        self._recipient = ""
        self._searched = 0
        self._skips_space = is_reasoning
        self._gaps = {Section.REASONING: "", Section.ANSWER: ""}
        """What precedes the next text of each kind, so that two messages are not glued."""
        self._has_written = False
        self._found: list[tuple[Section, str]] = []

    def add(self, text: str, *, is_last: bool) -> list[tuple[Section, str]]:
        """Take the next text, and return what has become certain."""
        self._found = []
        self._run(text, is_last)
        return self._found

    def _header(self) -> bool:
        text = self._held.lstrip()
        if not text.startswith((*HEADER_MARKS, "to=")):
            if self._may_become((*HEADER_MARKS, "to=")):
                return False
            return self._begin("")
        header, mark, _ = text[:MAX_HEADER].partition("<|message|>")
        if not mark and not self._is_last and len(text) < MAX_HEADER:
            return False
        if not mark:
            known = _HEADER.match(header)
            if known is None or not ("<|" in known[0] or known[0].startswith("to=functions")):
                return self._begin("")
            is_cut = "final" not in known[0] and len(text) < MAX_HEADER and _CUT_WORD.fullmatch(text, known.end())
            header = text if is_cut else known[0]
        self._held = text[len(header + mark) :]
        self._skips_space = True
        return self._begin(without_stand_ins(header))

    def _begin(self, header: str) -> bool:
        recipient = re.search(r"to=(functions\.)?([\w.-]+)", header)
        is_call = recipient is not None and (recipient[1] or recipient[2] in self._tools)
        self._recipient = recipient[2] if recipient else ""
        self._section = Section.REASONING if re.search(r"<\|channel\|>\s*analysis", header) else Section.ANSWER
        self._state = self._call if is_call else self._text
        self._searched = 0
        self._has_written = False
        return True

    def _text(self) -> bool:
        text, mark = self._until((*MESSAGE_ENDS, *HEADER_MARKS))
        if text:
            self._found.append((self._section, ("" if self._has_written else self._gaps[self._section]) + text))
            self._gaps[self._section] = "\n\n"
            self._has_written = True
        if mark:
            self._end_message(mark.lstrip())
        return bool(mark)

    def _call(self) -> bool:
        marks = (*MESSAGE_ENDS, *HEADER_MARKS)
        ends = [(place, mark) for mark in marks if (place := self._held.find(mark, self._searched)) >= 0]
        if not ends and not self._is_last:
            return False
        end, mark = min(ends, default=(len(self._held), ""))
        message = f"{self._recipient}<|message|>{self._held[:end]}"
        if read_calls(without_stand_ins(message), self._tools, is_closed=False):
            self._found.append((Section.MESSAGE_TO_TOOL if mark else Section.LAST_MESSAGE_TO_TOOL, message))
            self._held = self._held[end + len(mark) :]
            self._end_message(mark)
        elif mark:  # it may be a part of an argument
            self._searched = end + 1
        else:
            self._section = Section.ANSWER
            self._state = self._text
        return True

    def _end_message(self, mark: str) -> None:
        self._held = (mark if mark in HEADER_MARKS else "") + self._held
        self._state = self._header
        self._skips_space = True
