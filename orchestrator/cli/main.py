"""The `tessera` command: reads its arguments and runs one subcommand."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from actors.interface.errors import problem
from checkpoint.storage.written_paths import file_url_path, without_file_url
from orchestrator.cli.command_modules import offered_by_commands
from orchestrator.cli.completion import complete
from orchestrator.cli.declaring import Commands, Handler, parse_with
from orchestrator.cli.overview import OverviewFormatter, grouped_help
from orchestrator.cli.shared_flags import part_permissions
from orchestrator.environment.arguments.pasted_ticket import packed_tickets, with_clean_ticket
from orchestrator.environment.arguments.secret_arguments import with_piped_tickets
from orchestrator.environment.output.standard_streams import standard_console

_METAVARS = frozenset({"FILE", "FOLDER", "CHECKPOINTS", "MODEL", "SOURCE", "STORE", "STORE|FILE", "KEY", "RUN"})
_NAMES = frozenset({"url", "file", "model", "run"})
"""Those that are known by their names, since they have no metavar."""
_MOSTLY_NAMES = frozenset({"key", "run"})


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a subcommand and return its exit code. A user's mistake is one sentence on standard error, and code 2.

    Ctrl+C is code 130. An output that cannot be written changes no exit code.
    """
    if "_ARGCOMPLETE" in os.environ:  # set by a shell that asks for completions
        complete(argument_parser())
    given = list(sys.argv[1:] if arguments is None else arguments)
    options = argparse.Namespace(paths=())
    with standard_console() as console:
        try:
            if given[:3] == ["join", "tessera", "join"]:  # the page's whole command was pasted after a typed one
                del given[1:3]
            if given[:1] in (["join"], ["doctor"]):
                given[1:] = with_clean_ticket(with_piped_tickets(given[1:]))
            elif given[:2] == ["slurm", "join"]:
                given[2:] = with_piped_tickets(with_clean_ticket(given[2:]))
            elif packed_tickets(" ".join(given)):  # any other message would repeat it
                sys.stderr.write("tessera: A ticket is for `tessera join` or `tessera doctor` only.\n")
                return 2
            options = parse_arguments(given)
            options.command_line = shlex.join(["tessera", *given])
            _replace_file_urls(options)
            handler: Handler = options.handler
            with part_permissions(options):
                return handler(options, console)
        except Exception as error:
            if (sentence := problem(error)) is None:
                raise
            from actors.interface.tracebacks import part_traceback
            from orchestrator.config.job_files import with_upload_hint  # the config's modules would slow down --help

            if raised := part_traceback(error):
                sys.stderr.write(f"{raised}\n")
            sys.stderr.write(f"tessera: {with_upload_hint(sentence, error, _named_paths(options))}\n")
            return 2
        except KeyboardInterrupt:
            return 130


# Builds the parser of the whole command line from the commands' modules, and reads a command line with it.

DESCRIPTION = "Train a language model across machines with ordinary network connections. No machine holds all of it."
EPILOG = """examples:
  tessera quickstart                                 see it work
  tessera init                                       write configs into my-runs/
  tessera simulate --config my-runs/quickstart.yaml  try it on this machine
  tessera train --config my-runs/cluster.yaml        train on your Ray cluster
  tessera status --watch                             follow the newest run
  tessera export outputs/checkpoints my-model        write the trained model
  tessera config train                               explain these settings

`tessera COMMAND --help` explains a command and shows an example."""


class _PrintVersions(argparse.Action):
    """Prints the versions. Unlike argparse's own action, it reads the packages' metadata only if it is asked to."""

    def __call__(self, parser: argparse.ArgumentParser, options: object, value: object, name: object = None) -> None:
        from orchestrator.environment.installation.versions import version_line

        sys.stdout.write(f"{version_line()}\n")
        parser.exit()


def argument_parser() -> argparse.ArgumentParser:
    """Return the parser of the whole command line."""
    parser = argparse.ArgumentParser(
        prog="tessera", description=DESCRIPTION, epilog=EPILOG, formatter_class=OverviewFormatter
    )
    parser.add_argument(
        "--version", action=_PrintVersions, nargs=0, default=argparse.SUPPRESS, help="print versions and exit"
    )
    commands = Commands(parser)
    for declare in offered_by_commands("declare"):
        declare(commands)
    for extend in offered_by_commands("extend"):  # an extension's flags and cases for the commands of others
        extend(commands)
    _mark_paths(parser)
    parser.description = grouped_help(parser)
    return parser


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    """Parse a command line. Exits with code 2 if it is wrong.

    Unlike argparse, this accepts settings before, between and after options.
    """
    return parse_with(argument_parser(), arguments)


# The arguments of all commands that name a file or a folder. Each of them also takes a `file:` URL.


def _mark_paths(parser: argparse.ArgumentParser) -> None:
    """Give the options of each subcommand `paths`, the names of those among them that may be paths."""
    paths = [action.dest for action in parser._actions if action.metavar in _METAVARS or action.dest in _NAMES]
    parser.set_defaults(paths=tuple(paths))
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                _mark_paths(command)


def _replace_file_urls(options: argparse.Namespace) -> None:
    """Replace each `file:` URL among the options by its path. Raises ValueError for one of another machine."""
    for name in options.paths:
        value = getattr(options, name)
        if name == "run" and not _is_report(value or ""):  # that of a public page may be a browser's, with a fragment
            continue
        if isinstance(value, str):
            setattr(options, name, without_file_url(value, name))
        elif isinstance(value, list):
            setattr(options, name, [without_file_url(path, name) for path in value])


def _is_report(url: str) -> bool:
    path = Path(file_url_path(url))
    return path.name == "report.json" or os.path.isfile(path / "report.json")


def _named_paths(options: argparse.Namespace) -> Iterator[str]:
    """Yield the paths in a command's arguments, settings and config files, as far as those can be read."""
    from orchestrator.config.loading import paths_in_sources  # it would slow down --help

    for name in options.paths:
        value = getattr(options, name) or []
        for path in [value] if isinstance(value, str) else value:
            if "/" in path or name not in _MOSTLY_NAMES:
                yield path
    if "set" in options:  # `join` and `set` take settings, and no files with them
        yield from paths_in_sources(options.config if "config" in options else None, options.set)
