"""`tessera generate` and `tessera chat` let a model write, in this process or on the stages of a run."""

from __future__ import annotations

import argparse
from typing import TYPE_CHECKING

from rich.console import Console

from orchestrator.cli.completion import (
    complete_run,
    complete_with,
)
from orchestrator.cli.declaring import Commands, Group, typed_options
from orchestrator.cli.shared_flags import (
    ADDRESS_HELP,
    above_zero,
    add_checkpoint_choice,
)
from sharding.sampling_options import LocalOptions, Meaning, declared

if TYPE_CHECKING:
    from orchestrator.inference.terminal.options import WriterOptions


def declare(commands: Commands) -> None:
    """Declare the commands."""
    generate = commands.add(
        "generate",
        _generate,
        "Let a trained or a pretrained model write text.",
        "tessera generate outputs/checkpoints --prompt 'Once upon a time'",
        "tessera generate outputs/checkpoints --prompt 'Who are you?' --temperature 0 --before",
        "tessera generate HuggingFaceTB/SmolLM2-135M-Instruct --prompt 'Who are you?' --system 'Answer briefly.'",
        "tessera generate --run 1217-093000-otter --prompt 'Who are you?'",
        group=Group.INFERENCE,
    )
    generate.add_argument("--prompt", default="", metavar="TEXT", help="text to continue, or a question; - reads stdin")
    form = generate.add_mutually_exclusive_group()
    form.add_argument("--chat", action="store_true", help="use the chat template (default if it has or learned one)")
    form.add_argument("--raw", action="store_true", help="continue the prompt as it is")
    _add_writer_choice(generate)
    generate.set_defaults(finish_parsing=_require_model)

    chat = commands.add(
        "chat",
        _chat,
        "Have a conversation with your club's model, a checkpoint or an export.",
        "tessera chat",
        "tessera chat --version 1",
        "tessera chat my-model",
        group=Group.INFERENCE,
    )
    _add_writer_choice(chat)
    chat.set_defaults(choice=None)


def _add_writer_choice(command: argparse.ArgumentParser) -> None:
    add_checkpoint_choice(command, "; or a model's folder or name on the Hub", optional=True)
    run = command.add_argument(
        "--run", nargs="?", const="", metavar="RUN", help="ask the stages of a run that answers (default: the newest)"
    )
    complete_with(run, complete_run)
    command.add_argument("--address", default="", help=ADDRESS_HELP)
    command.add_argument("--max-tokens", type=above_zero(int), metavar="N", help="default: 256, within the context")
    _add_sampling_flags(command)
    command.add_argument("--system", default="", metavar="TEXT", help="system message of the chat template")
    command.add_argument("--before", action="store_true", help="use the pretrained model that the run started from")
    command.add_argument("--device", default="cpu", help="torch's name, such as cuda (default: cpu)")
    command.add_argument("--dtype", choices=("fp32", "bf16"), default="fp32", help="bf16 needs half the memory")
    command.add_argument(
        "--frozen",
        choices=("model", "bf16", "int8", "int6", "nf4"),
        help="hold the weights so (default: as in the training)",
    )


def _add_sampling_flags(command: argparse.ArgumentParser) -> None:
    """Add a flag for each option of the API that says how tokens are chosen."""
    defaults = LocalOptions()
    for name, notes in declared().items():
        flag = f"--{name.replace('_', '-')}"
        text = next(note.text for note in notes if isinstance(note, Meaning))
        default = getattr(defaults, name)
        if isinstance(default, dict):
            command.add_argument(flag, type=_bias, action="append", default=[], metavar="ID=X", help=text)
            continue
        text += "" if default is None else f" (default: {default:g})"
        kind, shown = (float, "X") if isinstance(default, float) else (int, "N")
        command.add_argument(flag, type=kind, default=default, metavar=shown, help=text)


def _bias(text: str) -> tuple[str, float]:
    token, _, bias = text.partition("=")
    try:
        return token, float(bias)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} must be a token id and a number, such as 198=-5") from None


def _require_model(options: argparse.Namespace, rest: list[str]) -> list[str]:
    if options.run is None and (options.checkpoints is None or options.address):
        raise argparse.ArgumentTypeError("generate needs CHECKPOINTS, or --run with its --address")
    return rest


def writer_options(options: argparse.Namespace) -> WriterOptions:
    """Return the options of either command. Raises ValueError for one that is out of range."""
    from orchestrator.inference.terminal.options import WriterOptions

    given = {name: vars(options)[name] for name in declared()}
    given["logit_bias"] = dict(given["logit_bias"])
    return typed_options(WriterOptions, options, sampling=dict(vars(LocalOptions(**given))))


def _generate(options: argparse.Namespace, console: Console) -> int:
    if options.run is not None:
        from orchestrator.inference.terminal.generate_run import generate_with_run

        return generate_with_run(writer_options(options), console)
    from orchestrator.inference.terminal.generate import generate_here  # it imports torch

    return generate_here(writer_options(options), console)


def _chat(options: argparse.Namespace, console: Console) -> int:
    from orchestrator.inference.terminal.chat import chat

    return chat(writer_options(options), console)
