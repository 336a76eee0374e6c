"""Stores what a model writes on a file, for its owner to read before it is learned."""

from __future__ import annotations

import contextlib
import json
import re
import shlex
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from rich.console import Console
from rich.progress import Progress

from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.config.job_files import check_outside_job
from orchestrator.config.run_config import ConfigError
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.rows.documents import Conversation
from orchestrator.data.tokens.id_writing import text_of
from orchestrator.data.tokens.prompts import PromptEncoder
from orchestrator.environment.output.files import write_atomic
from orchestrator.inference.evaluation.subjects import Question
from orchestrator.inference.evaluation.targets import Target, local_target, run_target

ENDING = ".model-written.jsonl"
MAX_ITEMS = 5000
"""Sentences, conversations or prompts of one file."""
MAX_TOKENS = 64
SHOWN = 3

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
class WriteOptions:
    """The flags of `tessera write`, whose help explains them."""

    file: str
    field: str
    prompts: bool
    output: str
    model: str
    device: str
    run: str
    address: str


def write_examples(options: WriteOptions, console: Console) -> int:
    """Write the file, and return the exit code. Raises ValueError, OSError."""
    source = Path(options.file).expanduser()
    output = Path(options.output).expanduser() if options.output else source.absolute().with_name(source.stem + ENDING)
    check_outside_job("--output", output)
    if output.exists() or not output.parent.is_dir():
        problem = "exists, and may have your edits" if output.exists() else "is in no folder that exists"
        raise ValueError(f"{output} {problem}. Name another file with --output.")
    documents = _documents(source, options.field)
    if options.prompts:
        texts = (one.decode(errors="replace") for one in documents if isinstance(one, bytes))
        prompts = [line.strip() for text in texts for line in text.splitlines() if line.strip()]
        write = partial(_answered, prompts)
        count = len(prompts)
    else:
        found = list(islice((one for document in documents for one in statements(document)), MAX_ITEMS + 1))
        write = partial(write_questions, found)
        count = len(found)
    if not 0 < count <= MAX_ITEMS:
        things = "lines with a prompt" if options.prompts else "sentences or short answers"
        raise ValueError(f"{source} has {f'more than {MAX_ITEMS:,} {things}. Divide it' if count else f'no {things}'}.")
    with contextlib.ExitStack() as stack:
        if options.model:
            target = local_target(options.model, None, "", device=options.device)
        else:
            try:
                target = stack.enter_context(run_target(options.run, options.address, None, "", device=options.device))
            except ConfigError as error:
                raise ConfigError(f"{error} With --model, a model on this machine writes instead.") from None
        bar = stack.enter_context(Progress(console=console, transient=True, disable=not console.is_terminal))
        written = write(_asker(target, bar))
    if not written.rows:
        raise ValueError(f"{source} supports nothing that the model has written. Try a larger one, with --model.")
    rows = ({"messages": one, "written_by": "model", "written_from": source.name} for one in written.rows)
    write_atomic(output, "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows))
    for line in _summary(written, output, are_prompts=options.prompts):
        console.print(without_control_codes(line))
    return 0


def _documents(source: Path, field: str) -> list[bytes | Conversation]:
    try:
        documents = list(islice(open_corpus(DataConfig(str(source), field)), MAX_ITEMS + 1))
    except DataError as error:
        raise DataError(str(error).replace("data.source ", "").replace("data.field=", "--field ")) from None
    if len(documents) > MAX_ITEMS:
        raise DataError(f"{source} has more than {MAX_ITEMS:,} rows. Divide it.")
    return [document if isinstance(document, Conversation) else text_of(document) for document in documents]


def _answered(prompts: Sequence[str], ask: Ask) -> Written:
    asked = [[{"role": "user", "content": one}] for one in prompts]
    answers = zip(asked, ask(asked), strict=True)
    return Written([[*turns, {"role": "assistant", "content": text}] for turns, text in answers if text], len(asked))


def _asker(target: Target, bar: Progress) -> Ask:
    """The base model writes, because a tuning may have made the model worse at it."""
    try:
        subject = (target.base or target.model)()
    except ValueError:  # the stages do not have it, and neither has this machine
        subject = target.model()
    encoder = PromptEncoder(target.tokenizer)

    def ask(conversations: Sequence[Turns]) -> list[str]:
        prompts = [encoder.chat_ids(one) for one in conversations]
        fitting = [ids for ids in prompts if len(ids) + MAX_TOKENS <= target.context]
        questions = [Question(ids, MAX_TOKENS, (), target.tokenizer.decode) for ids in fitting]
        advance = partial(bar.advance, bar.add_task("The model writes", total=len(questions)))
        answers = iter(subject.answer(questions, advance))
        return [next(answers) if len(ids) + MAX_TOKENS <= target.context else "" for ids in prompts]

    return ask


def _summary(written: Written, output: Path, *, are_prompts: bool) -> list[str]:
    lines = [f"{len(written.rows):,} of {written.attempts:,} attempts are kept, in {output}. Some of them:"]
    for *_, question, answer in written.rows[:: -(-len(written.rows) // SHOWN)]:
        lines += [f"  {' '.join(question['content'].split())}", f"    {' '.join(answer['content'].split())}"]
    if are_prompts:
        setting = f"data.ordinary=[example:ordinary, {json.dumps(str(output), ensure_ascii=False)}]"
        return [*lines, f"Add this setting when you fine-tune: {shlex.quote(setting)}"]
    command = shlex.join(["tessera", "contribute", str(output)])
    return [*lines, f"Read the file, and delete the rows that are wrong. To offer it to your club: {command}"]


# Asks a model for questions on a text and for rewordings of a question, and keeps those that the source supports.
#
# Raw text teaches few answers, and one wording teaches little more than that wording. The model only supplies the
# questions. What is learned as their answer is the source's own sentence, so nothing that the model invents is taught.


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
