"""Lists the commands by who uses them, for `tessera --help` and docs/commands.md."""

from __future__ import annotations

import argparse
import shutil
import textwrap
from collections.abc import Iterator

GROUPS = {
    "To train on a Ray cluster": ("train", "status", "export", "stop", "checkpoints"),
    "For a first look": ("quickstart", "open-demo"),
    "For whoever prepares a training run": (
        "init",
        "config",
        "data",
        "tokenize",
        "trial",
        "plan",
        "simulate",
        "reference",
    ),
    "For the owner of a run across sites": ("host", "ticket", "relay", "slurm", "invite"),
    "For everybody who takes part": (
        "join",
        "doctor",
        "pause",
        "resume",
        "leave",
        "trustee",
        "contribute",
        "write",
        "backup",
        "restore",
        "completion",
    ),
    "For the owner of a long run": ("set", "renew", "revoke", "delegate", "remove-voters", "pardon"),
    "For those who use the model": ("chat", "generate", "versions", "serve", "keys", "eval"),
    "For those who check or pay for the work": ("verify", "shares"),
}
_PAGE_HEAD = """# Commands

<!-- Made from the parser: python -m tests.docs.test_command_page -->

`tessera COMMAND --help` lists the options and shows examples. `section.key=value` is a [setting](config.md).
"""


class OverviewFormatter(argparse.RawDescriptionHelpFormatter):
    """Leaves out argparse's own list of commands, which cannot have groups. Shells still complete from that list."""

    def add_argument(self, action: argparse.Action) -> None:
        """Add an argument to the help, unless it is the choice of a command."""
        if action.nargs != argparse.PARSER:
            super().add_argument(action)


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parsers of the commands directly below a parser, by their names."""
    return next((dict(one.choices) for one in parser._actions if isinstance(one, argparse._SubParsersAction)), {})


def grouped_help(parser: argparse.ArgumentParser) -> str:
    """Return the parser's description and its commands under their headings, wrapped for the terminal."""
    commands = subcommands(parser)
    width = max(shutil.get_terminal_size().columns - 2, 40)
    lines = textwrap.wrap(parser.description or "", width)
    for heading, names in GROUPS.items():
        lines += ["", f"{heading}:"]
        for name in names:
            label = f"    {name:<14} "
            text = commands[name].description or ""
            lines += textwrap.wrap(text, width, initial_indent=label, subsequent_indent=" " * len(label))
    return "\n".join(lines)


def commands_page(parser: argparse.ArgumentParser) -> str:
    """Return the page of the manual that lists every command with its arguments."""
    commands = subcommands(parser)
    lines = [_PAGE_HEAD]
    for heading, names in GROUPS.items():
        lines += [f"## {heading}", "", "| command | what it does |", "|---|---|"]
        lines += [*(row for name in names for row in _rows(commands[name])), ""]
    return "\n".join(lines)


def _rows(command: argparse.ArgumentParser) -> Iterator[str]:
    arguments = [one for one in command._actions if one.dest != "help" and one.help != argparse.SUPPRESS]
    call = " ".join([command.prog, *(_positional(one) for one in arguments if not one.option_strings)])
    cells = (f"`{call}`", command.description or "")
    yield "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"
    for inner in subcommands(command).values():
        yield from _rows(inner)


def _positional(argument: argparse.Action) -> str:
    """Return an argument as in a usage line. argparse's own lines differ between versions of Python."""
    name = str(argument.metavar or "|".join(argument.choices or ()) or argument.dest.upper())
    return {"?": f"[{name}]", "*": f"[{name}...]", "+": f"{name}..."}.get(str(argument.nargs), name)
