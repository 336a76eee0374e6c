"""Declares a subcommand, and the arguments that several of them share."""

from __future__ import annotations

import argparse
import re
from collections.abc import Callable, Sequence
from typing import TypeAlias

from rich.console import Console

from orchestrator.cli.completion import complete_assignment, complete_with

Subcommands: TypeAlias = "argparse._SubParsersAction[argparse.ArgumentParser]"
Handler = Callable[[argparse.Namespace, Console], int]
"""Runs a subcommand and returns its exit code. Besides the arguments, the options have the whole `command_line`."""
FinishParsing = Callable[[argparse.Namespace, list[str]], list[str]]
"""What a subcommand may set as its default `finish_parsing`, for rules that argparse cannot express.

It gets the options and the arguments that argparse has left over, and returns those that it does not take itself.
It raises `argparse.ArgumentTypeError` for a wrong combination.
"""

OWNER_HELP = "folder with the owner's key (default: where the run created it)"
RUN_HELP = "run id (default: the newest run)"
LAN_HELP = "in a club: open your page and your API to the other devices at home, which need a key"
ADDRESS_HELP = "address of the run's Ray cluster (default: found by the run id)"


def add_command(
    commands: Subcommands, name: str, handler: Handler, text: str, *examples: str
) -> argparse.ArgumentParser:
    """Add a subcommand whose help is `text`, one sentence, and examples. Return its parser, for its arguments."""
    command = commands.add_parser(
        name,
        allow_abbrev=False,  # `join` finds its options by their whole names when it starts itself again
        help=text[0].lower() + text[1:].rstrip("."),
        description=text,
        epilog="\n  ".join([f"example{'s' * (len(examples) > 1)}:", *examples]),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    command.set_defaults(handler=handler)
    return command


def parse_with(parser: argparse.ArgumentParser, arguments: Sequence[str]) -> argparse.Namespace:
    """Do what `parse_arguments` does, with the parser of the whole command line or of one command."""
    options, rest = parser.parse_known_args(arguments)
    finish: FinishParsing | None = getattr(options, "finish_parsing", None)
    if finish is not None:
        try:
            rest = finish(options, rest)
        except argparse.ArgumentTypeError as error:
            parser.error(str(error))
    if "set" in options:
        options.set = [*options.set, *(argument for argument in rest if not argument.startswith("-"))]
        rest = [argument for argument in rest if argument.startswith("-")]
        if any("=" in argument for argument in rest):
            parser.error(f"{rest[0]} is no option. Write settings without hyphens: {rest[0].lstrip('-')}")
    if rest:
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    return options


class _OneOrMore(argparse.Action):
    """Stores a text, or a list of them if the option is repeated."""

    def __call__(self, parser: object, options: argparse.Namespace, value: object, name: object = None) -> None:
        before = getattr(options, self.dest)
        earlier = [before] if isinstance(before, str) else before
        setattr(options, self.dest, [*earlier, value] if earlier else value)


def add_config_arguments(command: argparse.ArgumentParser) -> None:
    """Add `--config`, `--dry-run` and the settings, which the options have as `set`."""
    command.add_argument(
        "--config",
        action=_OneOrMore,
        metavar="FILE",
        help="YAML file with settings; a further one overrides it. `tessera init` writes some",
    )
    command.add_argument("--dry-run", action="store_true", help="print the resolved settings and exit")
    settings = command.add_argument(
        "set",
        nargs="*",
        metavar="section.key=value",
        help="settings that override the file; `tessera config` explains them",
    )
    complete_with(settings, complete_assignment)


def is_one_word(rest: list[str]) -> bool:
    """Whether argparse has left over just one positional argument, as it does when that follows an option."""
    return len(rest) == 1 and not rest[0].startswith("-")


def add_version_choice(command: argparse.ArgumentParser, default: str) -> None:
    """Add `--version`. `default` says in words which version is taken without it."""
    command.add_argument(
        "--version", type=above_zero(int), default=0, metavar="N", help=f"of a club's model (default: {default})"
    )


def above_zero(kind: Callable[[str], float]) -> Callable[[str], float]:
    """Return a reader of numbers of this kind."""

    def number(text: str) -> float:
        if not 0 < (value := kind(text)) < 1e15:
            raise argparse.ArgumentTypeError(f"{text} must be above 0 and below 1e15")
        return value

    return number


def mbit(text: str) -> str:
    """Return the Mbit/s of a rate such as 10mbit, 10Mbps or 1 Gbit/s. Any other text is refused later, MB/s too."""
    rate = re.fullmatch(r"\s*(\d+(?:\.\d+)?)\s*([kmgKMG])(?:(?i:bits?(?:/s)?)|b(?:ps|/s))\s*", text)
    return f"{float(rate[1]) * 1000.0 ** ('kmg'.index(rate[2].lower()) - 1):g}" if rate else text
