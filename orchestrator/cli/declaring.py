"""Lets a module declare a command, or add to one that another module has declared.

`parser.py` passes one `Commands` to the function `declare` of every command module, and then to each `extend`. An
*action* is a subcommand of a command, such as `key` in `tessera trustee key`.
"""

from __future__ import annotations

import argparse
import dataclasses
from collections.abc import Callable, Sequence
from enum import Enum
from typing import TYPE_CHECKING

from rich.console import Console

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

Handler = Callable[[argparse.Namespace, Console], int]
"""Runs a command and returns its exit code. Besides the arguments, the options have the whole `command_line`.

For a user's mistake it raises ValueError or OSError, which the user sees as one sentence.
"""
Wrapper = Callable[[argparse.Namespace, Console, Handler], int]
"""Replaces a command's handler. It gets the original handler, and calls it for every case that is not its own."""
FinishParsing = Callable[[argparse.Namespace, list[str]], list[str]]
"""Applies rules that argparse cannot express. A command installs it with `set_defaults(finish_parsing=...)`.

It gets the options and the arguments that argparse has left over, and returns those that it does not take itself.
It raises `argparse.ArgumentTypeError` for a wrong combination.
"""


class Group(Enum):
    """The headings of `tessera --help` and docs/commands.md, in their order."""

    FIRST = "Train a model"
    CLUSTER = "On a Ray cluster"
    LABS = "Across labs"
    OPEN_RUNS = "In an open run"
    CLUBS = "In a club"
    PREPARATION = "Prepare a run"
    INFERENCE = "Use a model"


class Commands:
    """The parsers of all commands, by their names. The name of an action has two words, such as `trustee key`."""

    def __init__(self, parser: argparse.ArgumentParser) -> None:
        self._parsers: dict[str, argparse.ArgumentParser] = {}
        self._choices = {"": parser.add_subparsers(dest="command", required=True, metavar="COMMAND")}

    def __contains__(self, name: str) -> bool:
        return name in self._parsers

    def __getitem__(self, name: str) -> argparse.ArgumentParser:
        return self._parsers[name]

    def add(self, name: str, handler: Handler, text: str, *examples: str, group: Group) -> argparse.ArgumentParser:
        """Add a command whose help is `text`, one sentence, and examples. Return its parser, for its arguments."""
        command = self.add_action(name, handler, text, *examples)
        command.set_defaults(group=group)
        return command

    def add_action(self, name: str, handler: Handler, text: str, *examples: str) -> argparse.ArgumentParser:
        """Add an action to a command that exists, and return its parser. The arguments are those of `add`."""
        parent, _, word = name.rpartition(" ")
        if parent not in self._choices:
            self._choices[parent] = self[parent].add_subparsers(dest="action", required=True, metavar="ACTION")
        self._parsers[name] = self._choices[parent].add_parser(
            word,
            allow_abbrev=False,  # `join` finds its options by their whole names when it starts itself again
            help=text[0].lower() + text[1:].rstrip("."),
            description=text,
            epilog="\n  ".join(["examples:" if len(examples) > 1 else "example:", *examples]),
            formatter_class=argparse.RawDescriptionHelpFormatter,
        )
        self[name].set_defaults(handler=handler)
        return self[name]

    def wrap(self, name: str, wrapper: Wrapper) -> None:
        """Let an extension handle its own cases of a command. The wrapper that is added last is called first."""
        inner: Handler = self[name].get_default("handler")
        self[name].set_defaults(handler=lambda options, console: wrapper(options, console, inner))


def parse_with(parser: argparse.ArgumentParser, arguments: Sequence[str]) -> argparse.Namespace:
    """Parse arguments with the parser of the whole command line or of one command. Exit with code 2 if they are wrong.

    Arguments that argparse leaves over go to the command's `finish_parsing`, and then to its settings, `options.set`.
    So settings may come before, between and after options.
    """
    options, rest = parser.parse_known_args(arguments)
    if "finish_parsing" in options:
        finish: FinishParsing = options.finish_parsing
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


def is_one_word(rest: list[str]) -> bool:
    """Whether argparse has left over just one positional argument, as it does when that follows an option."""
    return len(rest) == 1 and not rest[0].startswith("-")


def typed_options[Options: DataclassInstance](
    kind: type[Options], options: argparse.Namespace, **others: object
) -> Options:
    """Build the dataclass `kind` from the options that are named like its fields. `others` add to and override them."""
    names = {field.name for field in dataclasses.fields(kind)}
    return kind(**{name: value for name, value in vars(options).items() if name in names} | others)
