"""Lets the stages of a run write. This process gets the tokenizer, and no weights."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from rich.console import Console

from actors.inference.serving.requests import Finish, RefusedError, ServedModel
from orchestrator.artifacts.export.text_stream import without_control_codes
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.plain_names import visible
from orchestrator.environment.output.standard_streams import has_reader, standard_input
from orchestrator.inference.gateway.answers import pieces_of, requests_of
from orchestrator.inference.gateway.bodies import Body, ChatBody, CompletionBody, Turn
from orchestrator.inference.gateway.vocabulary import Vocabulary
from orchestrator.inference.terminal.options import WriterOptions
from orchestrator.run.control.run_connection import connect

DEFAULT_TOKENS = 256
VOCABULARY_S = 30.0


def generate_with_run(options: WriterOptions, console: Console) -> int:
    """Stream the text that follows the prompt; its route goes to standard error. Raises ValueError."""
    is_local = (options.device, options.dtype) != ("cpu", "fp32") or options.commit is not None
    if options.checkpoints or options.base or options.before or is_local:
        raise ConfigError(
            "With --run, the run's participants write. Leave CHECKPOINTS, --commit, --base, --before, --device and "
            "--dtype out."
        )
    if options.raw and options.system:
        raise ConfigError("A system message needs the chat template. Leave --raw or --system out.")
    prompt = standard_input() if options.prompt == "-" else options.prompt
    with connect(options.run or "", options.address) as run:
        if not (actors := list(run.actors().values())):
            raise ConfigError(f"Run {run.run_id} has no participant at {run.address}. It may have ended.")
        try:
            asyncio.run(_ask(actors, prompt, options, console))
        except RefusedError as refusal:
            raise ConfigError(refusal.text) from None
    return 0


async def _ask(actors: Sequence[Any], prompt: str, options: WriterOptions, console: Console) -> None:
    from orchestrator.inference.answering.asking import ready_vocabulary  # Ray is imported after its token is set
    from orchestrator.inference.serving.client import MeshModel

    model = MeshModel(lambda: actors)
    try:
        vocabulary = await ready_vocabulary(model, actors, VOCABULARY_S)
        await write_answer(model, vocabulary, prompt, options, console)
    finally:
        await model.close()


async def write_answer(
    model: ServedModel, vocabulary: Vocabulary, prompt: str, options: WriterOptions, console: Console
) -> None:
    """Write what `tessera generate` would with these options. Raises ValueError, RefusedError."""
    chat = bool(options.chat or options.system or (vocabulary.is_chat and not options.raw))
    if chat and not prompt:
        raise ConfigError("This model answers a question: give one with --prompt, or let it write freely with --raw.")
    common: dict[str, Any] = options.sampling | {"max_tokens": options.max_tokens}
    said = [("system", options.system)] * bool(options.system) + [("user", prompt)]
    turns = [Turn.model_construct(role=role, content=text) for role, text in said]
    body: Body = (
        ChatBody.model_construct(messages=turns, **common)
        if chat
        else CompletionBody.model_construct(prompt=[prompt], **common)
    )
    context = (await model.state()).max_context
    # --chat has a plain template, and only the options decide how tokens are drawn, as without --run.
    [request] = requests_of(body, replace(vocabulary, is_chat=True, defaults={}), context, "")
    most = options.max_tokens or min(DEFAULT_TOKENS, context - len(request.prompt))
    body = Body() if chat else body  # the text is shown as it was written, with any reasoning
    routes = dict[tuple[str, ...], None]()
    last = "\n"
    try:
        async with aclosing(pieces_of(model, vocabulary, body, [replace(request, max_tokens=most)])) as pieces:
            async for piece in pieces:
                if not routes and console.is_terminal and not chat:
                    console.out(without_control_codes(prompt), style="dim", end="")
                routes[piece.route] = None
                text = without_control_codes(piece.text)
                console.file.write(text)
                last = text or last
                if not has_reader(console):
                    return
    finally:
        if not last.endswith("\n"):
            console.file.write("\n")
    console.file.flush()  # In a pipe, the route would otherwise come before the answer.
    way = ", then ".join(" > ".join(route) for route in routes)
    sys.stderr.write(f"Route: {visible(way)} (commit {piece.commit}).\n")
    if piece.finish is Finish.LENGTH and not options.max_tokens and most == DEFAULT_TOKENS:
        sys.stderr.write(f"Stopped after {most:,} tokens; --max-tokens allows more.\n")
