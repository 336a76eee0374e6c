"""Stores what a model writes on a file, for its owner to read before it is learned."""

from __future__ import annotations

import contextlib
import json
import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path

from rich.console import Console
from rich.progress import Progress

from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.club.writing.questions import Ask, Turns, Written, statements, write_questions
from orchestrator.config.job_files import check_outside_job
from orchestrator.config.run_config import ConfigError
from orchestrator.data.config import DataConfig
from orchestrator.data.corpus.corpus import open_corpus
from orchestrator.data.errors import DataError
from orchestrator.data.rows.conversations import Document
from orchestrator.data.tokens.prompts import PromptEncoder
from orchestrator.environment.output.files import write_atomic
from orchestrator.inference.evaluation.subjects import Question
from orchestrator.inference.evaluation.targets import Target, local_target, run_target

ENDING = ".model-written.jsonl"
MAX_ITEMS = 5000
"""Sentences, conversations or prompts of one file."""
MAX_TOKENS = 64
SHOWN = 3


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


def _documents(source: Path, field: str) -> list[Document]:
    try:
        documents = list(islice(open_corpus(DataConfig(str(source), field)), MAX_ITEMS + 1))
    except DataError as error:
        raise DataError(str(error).replace("data.source ", "").replace("data.field=", "--field ")) from None
    if len(documents) > MAX_ITEMS:
        raise DataError(f"{source} has more than {MAX_ITEMS:,} rows. Divide it.")
    return documents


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
