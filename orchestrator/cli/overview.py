"""Lists the commands in their groups, for `tessera --help` and docs/commands.md."""

from __future__ import annotations

import argparse
import shutil
import textwrap
from collections.abc import Iterator

from orchestrator.cli.declaring import Group

_LEADING = ("train", "simulate", "status", "export")
"""The commands that are listed first, in the order in which one uses them. All others are sorted by name."""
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
    return next(
        (dict(action.choices) for action in parser._actions if isinstance(action, argparse._SubParsersAction)), {}
    )


def grouped_help(parser: argparse.ArgumentParser) -> str:
    """Return the parser's description and its commands under their headings, wrapped for the terminal."""
    width = max(shutil.get_terminal_size().columns - 2, 40)
    lines = textwrap.wrap(parser.description or "", width)
    for group, commands in _grouped(parser):
        lines += ["", f"{group.value}:"]
        for name, command in commands.items():
            label = f"    {name:<14} "
            text = command.description or ""
            lines += textwrap.wrap(text, width, initial_indent=label, subsequent_indent=" " * len(label))
    return "\n".join(lines)


def commands_page(parser: argparse.ArgumentParser) -> str:
    """Return the page of the manual that lists every command with its arguments."""
    lines = [_PAGE_HEAD]
    for group, commands in _grouped(parser):
        lines += [f"## {group.value}", "", "| command | what it does |", "|---|---|"]
        lines += [*(row for command in commands.values() for row in _rows(command)), ""]
    return "\n".join(lines)


def _grouped(parser: argparse.ArgumentParser) -> Iterator[tuple[Group, dict[str, argparse.ArgumentParser]]]:
    commands = subcommands(parser)
    names = [*_LEADING, *sorted(commands.keys() - _LEADING)]
    for group in Group:
        members = {name: commands[name] for name in names if commands[name].get_default("group") is group}
        if members:  # an extension may be absent
            yield group, members


def _rows(command: argparse.ArgumentParser) -> Iterator[str]:
    """Yield the Markdown table rows of a command and of its subcommands."""
    arguments = [action for action in command._actions if action.dest != "help" and action.help != argparse.SUPPRESS]
    call = " ".join([command.prog, *(_positional(action) for action in arguments if not action.option_strings)])
    cells = (f"`{call}`", command.description or "")
    yield "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"
    for inner in subcommands(command).values():
        yield from _rows(inner)


def _positional(argument: argparse.Action) -> str:
    """Return an argument as in a usage line. argparse's own lines differ between versions of Python."""
    name = str(argument.metavar or "|".join(argument.choices or ()) or argument.dest.upper())
    return {"?": f"[{name}]", "*": f"[{name}...]", "+": f"{name}..."}.get(str(argument.nargs), name)
