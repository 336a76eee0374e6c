"""Runs a benchmark whose parts are modules with a function `measure(folder, options)`."""

from __future__ import annotations

import argparse
import importlib
import tempfile
from collections.abc import Mapping
from pathlib import Path

Parts = Mapping[str, tuple[str, ...]]
"""The main figures of each module."""


def add_choice(command: argparse.ArgumentParser, parts: Parts) -> None:
    """Add the option `--only`."""
    names = [name for part, figures in parts.items() for name in (part, *figures)]
    command.add_argument("--only", nargs="+", choices=names, default=names, metavar="FIGURE", help=", ".join(names))


def measure_parts(package: str, parts: Parts, given: argparse.Namespace) -> dict[str, float]:
    """Return the figures of the parts that were asked for, by their own name or by that of a figure."""
    figures: dict[str, float] = {}
    for part in (part for part, names in parts.items() if {part, *names} & set(given.only)):
        with tempfile.TemporaryDirectory(prefix="tessera-bench-") as folder:
            figures |= importlib.import_module(f"{package}.{part}").measure(Path(folder), given)
    return figures
