"""Sizes of files and functions."""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

from tests.shape.modules import Module


@dataclass(frozen=True)
class Size:
    """How long something is."""

    lines: int
    where: str


def file_sizes(modules: Iterable[Module]) -> list[Size]:
    """Return all files, the longest first."""
    return _sorted(Size(len(module.text.splitlines()), module.name) for module in modules)


def function_sizes(modules: Iterable[Module]) -> list[Size]:
    """Return all functions, the longest first."""
    return _sorted(
        Size((node.end_lineno or node.lineno) - node.lineno + 1, f"{module.name}:{node.lineno} {node.name}")
        for module in modules
        for node in ast.walk(module.tree)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    )


def quantile(sizes: list[Size], share: float) -> int:
    """Return the length below which this share of the sizes lies."""
    ordered: list[int] = sorted(size.lines for size in sizes)
    return ordered[min(len(ordered) - 1, int(share * len(ordered)))]


def _sorted(sizes: Iterable[Size]) -> list[Size]:
    return sorted(sizes, key=lambda size: (-size.lines, size.where))


def by_package(modules: Mapping[str, Module]) -> dict[str, list[Module]]:
    """Return top-level package -> its modules."""
    packages: dict[str, list[Module]] = defaultdict(list)
    for name, module in modules.items():
        packages[name.split(".")[0]].append(module)
    return dict(packages)
