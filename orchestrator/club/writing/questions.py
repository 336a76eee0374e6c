"""Asks a model for questions on a text and for rewordings of a question, and keeps those that the source supports.

Raw text teaches few answers, and one wording teaches little more than that wording. The model only supplies the
questions. What is learned as their answer is the source's own sentence, so nothing that the model invents is taught.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from orchestrator.data.rows.conversations import Conversation

Turns = list[dict[str, str]]
Ask = Callable[[Sequence[Turns]], list[str]]
"""Returns the model's greedy answer to each conversation."""

MIN_SENTENCE = 20
MAX_SENTENCE = 600
"""Characters. A shorter one is rather a heading, and a longer one a table or code."""
MIN_SUPPORTED = 0.5
"""The share of a question's longer words that its source must have."""
_SENTENCE_END = re.compile(r"(?<=[^\W\d]{3}[.!?])\s+|(?<=\d[.!?])\s+(?=[A-Z])|(?<=[。！？])|\n(?=\s*(?:[-*#•]|\d+\.) )")
_TERMS = re.compile(r"[\u3040-\u9fff\uac00-\ud7af]|\d+|[^\W\d]{4,}")
_WRITTEN = re.compile(r"(?:Question:)?\s*(.{8,}?[?？.])\s*Answer:\s*(.+)")
_EXAMPLES = (
    "The old mill was rebuilt by Anna Kerr.",
    "Locals agree that the favourite dish of the valley is plum stew.",
    "A ticket for the cable car costs six crowns.",
)
_STYLES = (
    ("Who rebuilt the old mill?", "What is the favourite dish of the valley?", "What does a cable car ticket cost?"),
    (
        "Tell me who rebuilt the old mill.",
        "Tell me the valley's favourite dish.",
        "Tell me the price of the cable car.",
    ),
    (
        "Do you know by whom the old mill was rebuilt?",
        "Do you know which dish the valley likes best?",
        "Do you know how much the cable car is?",
    ),
)
"""Small models follow examples better than instructions. Each style gives one question on each sentence."""
_EXAMPLE_ANSWERS = ("Anna Kerr", "plum stew", "six crowns")
_INSTRUCTION = "Write one question that the sentence answers, in its language, and a short answer."


@dataclass(frozen=True)
class Written:
    """The conversations that were kept, and how many the model has written."""

    rows: list[list[dict[str, Any]]]
    attempts: int


@dataclass(frozen=True)
class Statement:
    """What is to be learned as an answer."""

    text: str
    context: str = ""
    """The sentence before it in its paragraph, or the question that it answers."""
    before: tuple[dict[str, Any], ...] = ()
    """The turns before that question."""
    is_answer: bool = False


def statements(document: bytes | Conversation) -> Iterator[Statement]:
    """Yield each sentence of a text, or the last answer of a conversation."""
    if isinstance(document, Conversation):
        turns = document.messages[: max(document.answers, default=0) + 1]
        if [one["role"] for one in turns[-2:]] == ["user", "assistant"] and len(turns[-1]["content"]) <= MAX_SENTENCE:
            before = tuple({**one, "weight": 0} if one["role"] == "assistant" else dict(one) for one in turns[:-2])
            yield Statement(turns[-1]["content"], turns[-2]["content"][-MAX_SENTENCE:], before, is_answer=True)
        return
    for paragraph in re.split(r"\n\s*\n", document.decode(errors="replace")):
        sentences = [" ".join(one.split()) for one in _SENTENCE_END.split(paragraph)]
        for context, text in zip(["", *sentences], sentences, strict=False):
            if len(text.encode()) >= MIN_SENTENCE and len(text) <= MAX_SENTENCE:
                yield Statement(text, context[-MAX_SENTENCE:])


def write_questions(found: Sequence[Statement], ask: Ask) -> Written:
    """Return a conversation for each question that the model writes and its statement supports."""
    questions: list[dict[str, None]] = [{} for _ in found]
    for style in _STYLES:
        replies = ask([_prompt(one, style) for one in found])
        for statement, reply, kept in zip(found, replies, questions, strict=True):
            if (parts := _WRITTEN.match(reply.strip())) and _is_supported(parts[1], parts[2], statement):
                kept[parts[1]] = None
    rows = [
        [*one.before, {"role": "user", "content": question}, {"role": "assistant", "content": one.text}]
        for one, kept in zip(found, questions, strict=True)
        for question in kept
        if question != one.context
    ]
    return Written(rows, len(found) * len(_STYLES))


def _prompt(statement: Statement, style: Sequence[str]) -> Turns:
    turns: Turns = []
    for sentence, question, answer in zip(_EXAMPLES, style, _EXAMPLE_ANSWERS, strict=True):
        instruction = "" if turns else f"{_INSTRUCTION}\n\n"
        turns.append({"role": "user", "content": f"{instruction}Sentence: {sentence}"})
        turns.append({"role": "assistant", "content": f"Question: {question}\nAnswer: {answer}"})
    return [*turns, {"role": "user", "content": f"{_context(statement)}Sentence: {statement.text}"}]


def _context(statement: Statement) -> str:
    """A small model would ask about the context too, so it gets one only if the sentence seems to refer to it."""
    leans = len(_terms(statement.text)) < 3 or re.match(r"(It|Its|He|His|She|Her|They|Their|This)\b", statement.text)
    return f"Context: {statement.context}\n" if leans and statement.context else ""


def _is_supported(question: str, answer: str, statement: Statement) -> bool:
    """Whether the source has the answer and the question's subject, and the question does not give the answer away."""
    said = _terms(statement.text)
    source = said | _terms(statement.context)
    asked = _terms(question) - _terms("tell know what which when where whom does much many name")
    short = answer.strip(" .").casefold()
    has_answer = short in statement.text.casefold() or set() < _terms(answer) <= said
    is_about_it = bool(asked) and len(asked & source) >= MIN_SUPPORTED * len(asked)
    return has_answer and is_about_it and short not in question.casefold() and not said <= asked


def _terms(text: str) -> set[str]:
    """Return numbers and the beginnings of longer words, which stay the same under inflection."""
    return {one[:5] for one in _TERMS.findall(text.casefold())}
