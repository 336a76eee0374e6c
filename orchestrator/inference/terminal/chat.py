"""Holds a conversation in the terminal, with the stages of a run or with a model on this machine."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import Any

from prompt_toolkit import PromptSession
from prompt_toolkit.key_binding import KeyBindings, KeyPressEvent
from prompt_toolkit.keys import Keys
from prompt_toolkit.output import create_output
from rich.console import Console

from actors.inference.serving.requests import RefusedError
from orchestrator.artifacts.export.text_stream import text_pieces, without_control_codes
from orchestrator.config.run_config import ConfigError
from orchestrator.inference.gateway.answers import pieces_of, requests_of
from orchestrator.inference.gateway.bodies import ChatBody, Turn
from orchestrator.inference.gateway.choices import Choice
from orchestrator.inference.gateway.long_chats import left_out_note, newest_turns, prompt_room, shortened
from orchestrator.inference.terminal.options import WriterOptions
from orchestrator.run.control.run_connection import connect

HELP = (
    "/again asks once more, /new begins another conversation, and Ctrl+D ends. Ctrl+C stops an answer, and Alt+Enter "
    "begins a new line."
)
Turns = Sequence[dict[str, str]]
Write = Callable[[str], None]
Answer = Callable[[Turns, Write], str | None]
"""Writes the answer to a conversation, piece by piece, and may return a remark about it. It raises ValueError."""


def chat(options: WriterOptions, console: Console) -> int:
    """Converse until the input ends, and return the exit code. Raises ValueError."""
    if options.checkpoints:
        with console.status("Loading the model"):
            answer = _local(options)
        return converse(answer, options.system, console)
    choice = replace(options.choice or Choice(), is_base=options.before)
    with connect(options.run or "", options.address) as run:
        if not (actors := list(run.actors().values())):
            raise ConfigError(f"Run {run.run_id} has no participant at {run.address}. It may have ended.")
        return converse(_by_stages(actors, choice, options), options.system, console)


def converse(answer: Answer, system: str, console: Console) -> int:
    """Answer each question of the input. Return 1 if an answer has failed, and else 0."""
    first = [{"role": "system", "content": system}] if system else []
    turns = first
    code = 0
    if sys.stdin.isatty():
        console.print(HELP, style="dim")
    for line in questions():
        if line == "/new":
            turns = first
        elif line and (line != "/again" or len(turns) > len(first)):
            asked = turns[:-1] if line == "/again" else [*turns, {"role": "user", "content": line}]
            text, has_failed = _reply(answer, asked, console)
            code |= has_failed
            if not has_failed or (text and line != "/again"):  # a failure leaves the earlier answer in its place
                turns = [*asked, {"role": "assistant", "content": text}]
    return code


def _reply(answer: Answer, turns: Turns, console: Console) -> tuple[str, bool]:
    """Print an answer. Return its text, and whether it has failed."""
    pieces: list[str] = []

    def write(piece: str) -> None:
        pieces.append(piece)
        console.file.write(without_control_codes(piece))
        console.file.flush()

    remark = None
    has_failed = False
    try:
        with contextlib.suppress(KeyboardInterrupt):
            remark = answer(turns, write)
    except ValueError as error:
        remark = str(error)
        has_failed = True
    if pieces or not has_failed:
        console.file.write("\n")
        console.file.flush()
    if remark:
        sys.stderr.write(f"{without_control_codes(remark)}\n")
    return "".join(pieces), has_failed


def _local(options: WriterOptions) -> Answer:
    from orchestrator.artifacts.export.generation import DEFAULT_TOKENS
    from orchestrator.inference.terminal.generate import chosen_model, ending_note
    from sharding.model.sampling import Sampling

    model = chosen_model(options)
    sampling = Sampling(**options.sampling)
    context = min(model.context, model.config.sliding_window or model.context)
    room = prompt_room(context, options.max_tokens or DEFAULT_TOKENS)

    def answer(turns: Turns, write: Write) -> str:
        def encoded(places: list[int]) -> list[int]:
            return model.encode_turns([turns[place] for place in places])

        places, left_out = newest_turns([one["role"] for one in turns], lambda kept: len(encoded(kept)) <= room)
        ids = encoded(places)
        most = options.max_tokens or model.default_tokens(ids)
        written: list[int] = []

        def tokens() -> Iterator[int]:
            for token in model.tokens(ids, most, sampling):
                written.append(token)
                yield token

        for piece in text_pieces(tokens(), model.tokenizer.decode, ()):
            write(piece)
        ending = ending_note(model, len(ids), len(written), None if options.max_tokens else most)
        return f"{left_out_note(left_out)} {ending}".strip()

    return answer


def _by_stages(actors: Sequence[Any], choice: Choice, options: WriterOptions) -> Answer:
    from orchestrator.inference.answering.asking import ready_vocabulary  # Ray is imported after its token is set
    from orchestrator.inference.serving.client import MeshModel

    async def ask(turns: Turns, write: Write) -> str:
        model = MeshModel(lambda: actors)
        try:
            vocabulary = replace(await ready_vocabulary(model, actors), is_chat=True)
            messages = [Turn.model_construct(role=one["role"], content=one["content"]) for one in turns]
            body = ChatBody.model_construct(messages=messages, max_tokens=options.max_tokens, **options.sampling)
            context = (await model.state()).max_context
            body, left_out = shortened(body, vocabulary, context)
            requests = map(choice.applied, requests_of(body, vocabulary, context, ""))
            async with contextlib.aclosing(pieces_of(model, vocabulary, body, list(requests))) as pieces:
                async for piece in pieces:
                    write(piece.text)
            return left_out_note(left_out)
        except RefusedError as refusal:
            raise ConfigError(refusal.text) from None
        finally:
            await model.close()

    return lambda turns, write: asyncio.run(ask(turns, write))


# Reads the questions of `tessera chat`. In a terminal, a pasted text is one question however many lines it has.

COMMANDS = ("/again", "/new")


def questions() -> Iterator[str]:
    """Yield them until the input ends. A pipe or a file has one in each line."""
    if not sys.stdin.isatty():
        yield from (line.strip() for line in sys.stdin)
        return
    keys = KeyBindings()
    keys.add("enter")(_enter)
    keys.add("escape", "enter")(lambda event: event.current_buffer.insert_text("\n"))
    session = PromptSession[str]("\n> ", key_bindings=keys, output=create_output(always_prefer_tty=True))
    while True:
        try:
            yield session.prompt().strip()
        except EOFError:
            return


def _enter(event: KeyPressEvent) -> None:
    """Most terminals mark a paste. In the others, its next line has arrived together with the end of this one."""
    waiting = [one.key for one in event.app.key_processor.input_queue if one.key != Keys.CPRResponse]
    has_more_text = any(not isinstance(key, Keys) for key in waiting)
    if has_more_text and event.current_buffer.text.strip() not in COMMANDS:
        event.current_buffer.insert_text("\n")
    else:
        event.current_buffer.validate_and_handle()
