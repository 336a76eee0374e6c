"""`tessera chat`: a conversation in the terminal, with the stages of a run or with a model on this machine."""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

from rich.console import Console

from actors.serving.requests import RefusedError
from orchestrator.cli.sampling_flags import given_sampling
from orchestrator.config.run_config import ConfigError
from orchestrator.export.text_stream import text_pieces, without_control_codes
from orchestrator.gateway.answers import pieces_of, requests_of
from orchestrator.gateway.bodies import ChatBody, Turn
from orchestrator.gateway.choices import Choice
from orchestrator.hosting.folder.club_folder import club_named
from orchestrator.run.run_connection import connect

HELP = "/again asks once more, /new begins another conversation, and Ctrl+D ends. Ctrl+C stops an answer."
Turns = Sequence[dict[str, str]]
Write = Callable[[str], None]
Answer = Callable[[Turns, Write], None]
"""Writes the answer to a conversation, piece by piece. It raises ValueError."""


def chat_command(options: argparse.Namespace, console: Console) -> int:
    """Converse until the input ends, and return the exit code. Raises ValueError."""
    given_sampling(options)  # a wrong value is refused before a model is loaded
    if options.checkpoints:
        with console.status("Loading the model"):
            answer = _local(options)
        return converse(answer, options.system, console)
    choice = _choice(options)
    with connect(options.run or "", options.address) as run:
        if not (actors := list(run.actors().values())):
            raise ConfigError(f"Run {run.run_id} has no participant at {run.address}. It may have ended.")
        return converse(_by_stages(actors, choice, options), options.system, console)


def converse(answer: Answer, system: str, console: Console) -> int:
    """Answer each line of the input. Return 1 if an answer has failed, and else 0."""
    first = [{"role": "system", "content": system}] if system else []
    turns = list(first)
    code = 0
    if is_person := sys.stdin.isatty():
        import readline  # noqa: F401 - it gives `input` its editing keys

        console.print(HELP, style="dim", highlight=False)
    while True:
        try:
            line = input("\n> " if is_person else "").strip()
        except EOFError:
            return code
        if line == "/new":
            turns = list(first)
        elif line == "/again" and len(turns) > len(first):
            code |= _reply(answer, turns := turns[:-1], console)
        elif line and line != "/again":
            code |= _reply(answer, turns := [*turns, {"role": "user", "content": line}], console)


def _reply(answer: Answer, turns: list[dict[str, str]], console: Console) -> int:
    """Add the answer to the turns. If there is none, take the question back."""
    pieces: list[str] = []

    def write(piece: str) -> None:
        pieces.append(piece)
        console.file.write(without_control_codes(piece))
        console.file.flush()

    problem = ""
    try:
        with contextlib.suppress(KeyboardInterrupt):
            answer(turns, write)
    except ValueError as error:
        problem = without_control_codes(str(error))
    console.file.write("\n" * (bool(pieces) or not problem))
    sys.stderr.write(f"{problem}\n" * bool(problem))
    if pieces or not problem:
        turns.append({"role": "assistant", "content": "".join(pieces)})
    else:
        turns.pop()
    return int(bool(problem))


def _local(options: argparse.Namespace) -> Answer:
    from orchestrator.cli.generate import chosen_model
    from sharding.model.sampling import Sampling

    model = chosen_model(options)
    sampling = Sampling(**given_sampling(options))

    def answer(turns: Turns, write: Write) -> None:
        ids = model.encode_turns(turns)
        tokens = model.tokens(ids, options.max_tokens or model.default_tokens(ids), sampling)
        for piece in text_pieces(tokens, model.tokenizer.decode, ()):
            write(piece)

    return answer


def _choice(options: argparse.Namespace) -> Choice:
    if not options.version:
        return Choice(is_base=options.before)
    choices = club_named(options.run or "").choices()
    if options.version not in choices:
        raise ConfigError(
            f"The stages do not hold version {options.version} now. The host lets it answer with `tessera host --serve "
            f"{options.version}`."
        )
    return replace(choices[options.version], is_base=options.before)


def _by_stages(actors: Sequence[Any], choice: Choice, options: argparse.Namespace) -> Answer:
    from orchestrator.run.answering.asking import ready_vocabulary  # Ray is imported after its token is set
    from orchestrator.serving.client import MeshModel

    async def ask(turns: Turns, write: Write) -> None:
        model = MeshModel(lambda: actors)
        try:
            vocabulary = replace(await ready_vocabulary(model, actors), is_chat=True)
            messages = [Turn.model_construct(role=one["role"], content=one["content"]) for one in turns]
            body = ChatBody.model_construct(messages=messages, max_tokens=options.max_tokens, **given_sampling(options))
            requests = map(choice.applied, requests_of(body, vocabulary, (await model.state()).max_context, ""))
            async with contextlib.aclosing(pieces_of(model, vocabulary, body, list(requests))) as pieces:
                async for piece in pieces:
                    write(piece.text)
        except RefusedError as refusal:
            raise ConfigError(refusal.text) from None
        finally:
            await model.close()

    return lambda turns, write: asyncio.run(ask(turns, write))
