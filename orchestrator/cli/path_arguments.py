"""Finds the arguments of a command that name a file or a folder, by their metavars and names.

`parser.py` marks them once for all commands. `main.py` then replaces `file:` URLs in them by paths, and looks through
them after an error, for a hint about files that a Ray job has not uploaded.
"""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator
from pathlib import Path

from checkpoint.storage.written_paths import file_url_path, without_file_url

_METAVARS = frozenset({"FILE", "FOLDER", "CHECKPOINTS", "MODEL", "SOURCE", "STORE", "STORE|FILE", "KEY", "RUN"})
_NAMES = frozenset({"url", "file", "model", "run"})
"""The path arguments that have no metavar, and are recognized by their names."""
_MOSTLY_NAMES = frozenset({"key", "run"})
"""The arguments that usually hold a name. They count as paths only if they contain a slash."""


def mark_paths(parser: argparse.ArgumentParser) -> None:
    """Set `options.paths` for a parser and all its subcommands: the names of the arguments that may be paths."""
    paths = [action.dest for action in parser._actions if action.metavar in _METAVARS or action.dest in _NAMES]
    parser.set_defaults(paths=tuple(paths))
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for command in action.choices.values():
                mark_paths(command)


def replace_file_urls(options: argparse.Namespace) -> None:
    """Replace each `file:` URL among the options by its path. Raises ValueError for one of another machine."""
    for name in options.paths:
        value = getattr(options, name)
        # Convert `run` only if it names a report. It may be a public page's URL from a browser, with a fragment.
        if name == "run" and not _is_report(value or ""):
            continue
        if isinstance(value, str):
            setattr(options, name, without_file_url(value, name))
        elif isinstance(value, list):
            setattr(options, name, [without_file_url(path, name) for path in value])


def _is_report(url: str) -> bool:
    path = Path(file_url_path(url))
    return path.name == "report.json" or os.path.isfile(path / "report.json")


def named_paths(options: argparse.Namespace) -> Iterator[str]:
    """Yield the paths in a command's arguments, settings and config files, as far as those can be read."""
    from orchestrator.config.loading import paths_in_sources  # it would slow down --help

    for name in options.paths:
        value = getattr(options, name) or []
        paths = [value] if isinstance(value, str) else value
        for path in paths:
            if "/" in path or name not in _MOSTLY_NAMES:
                yield path
    if "set" in options:  # `join` and `set` take settings, and no files with them
        yield from paths_in_sources(options.config if "config" in options else None, options.set)
