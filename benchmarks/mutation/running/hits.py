"""Which statements tests reach: a copy of the tree marks them in memory that all its processes share.

Before each statement inside a function stands `__reached__[n] = 1`. Worlds in forked processes are seen, workers in new
processes too, also if they are killed, and tests take hardly longer than usual.
"""

from __future__ import annotations

import ast
import mmap
from dataclasses import dataclass
from pathlib import Path

NAME = "__reached__"
MEMORY = ".reached"
CUSTOMIZE = f'''"""Gives every Python process that is started in this copy the memory in which statements are marked."""
import builtins, mmap, pathlib
with pathlib.Path(__file__).with_name("{MEMORY}").open("r+b") as _file:
    builtins.{NAME} = mmap.mmap(_file.fileno(), 0)
'''


@dataclass(frozen=True)
class Places:
    """Which statement each byte of the memory stands for."""

    files: tuple[str, ...]
    firsts: tuple[int, ...]
    lines: tuple[tuple[int, ...], ...]

    def named(self, numbers: set[int]) -> dict[str, list[int]]:
        """Return file -> first lines of the statements with these numbers."""
        found: dict[str, list[int]] = {}
        for file, first, lines in zip(self.files, self.firsts, self.lines, strict=True):
            reached = {line for place, line in enumerate(lines, first) if place in numbers}
            if reached:
                found[file] = sorted(reached)
        return found


def prepare(copy: Path, files: list[str]) -> Places:
    """Add marks to these files of a copy."""
    firsts = []
    lines = []
    total = 0
    for name in files:
        text, marked = instrument((copy / name).read_bytes(), total)
        (copy / name).write_text(text, encoding="utf-8")
        firsts.append(total)
        lines.append(tuple(marked))
        total += len(marked)
    (copy / MEMORY).write_bytes(bytes(max(1, total)))
    (copy / "sitecustomize.py").write_text(CUSTOMIZE, encoding="utf-8")
    return Places(tuple(files), tuple(firsts), tuple(lines))


class Memory:
    """The memory, as the process that runs tests reads it."""

    def __init__(self, copy: Path) -> None:
        with (copy / MEMORY).open("r+b") as file:
            self._bytes = mmap.mmap(file.fileno(), 0)

    def take(self) -> set[int]:
        """Return the numbers that were marked, and reset them."""
        held = self._bytes[:]
        self._bytes[:] = bytes(len(held))
        return {place for place, mark in enumerate(held) if mark}


class _Marking(ast.NodeTransformer):
    def __init__(self, first: int) -> None:
        self.lines: list[int] = []
        self._first = first
        self._depth = 0

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        return self._function(node)

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> ast.AST:
        return self._function(node)

    def _function(self, node: ast.FunctionDef | ast.AsyncFunctionDef) -> ast.AST:
        self._depth += 1
        docstring = node.body[:1] if ast.get_docstring(node, clean=False) is not None else []
        node.body = [*docstring, *self._marked(node.body[len(docstring) :])]
        self._depth -= 1
        return node

    def generic_visit(self, node: ast.AST) -> ast.AST:
        for name, value in ast.iter_fields(node):
            if isinstance(value, list) and value and isinstance(value[0], ast.stmt):
                inside = self._depth and not isinstance(node, ast.ClassDef)
                setattr(node, name, self._marked(value) if inside else [self.visit(each) for each in value])
            elif isinstance(value, list):
                for each in value:
                    if isinstance(each, ast.AST):
                        self.visit(each)
            elif isinstance(value, ast.AST):
                self.visit(value)
        return node

    def _marked(self, block: list[ast.stmt]) -> list[ast.stmt]:
        found: list[ast.stmt] = []
        for statement in block:
            mark = ast.parse(f"{NAME}[{self._first + len(self.lines)}] = 1").body[0]
            self.lines.append(statement.lineno)
            found += [mark, self.visit(statement)]
        return found


def instrument(data: bytes, first: int) -> tuple[str, list[int]]:
    """Return the source with marks numbered from `first`, and the line of each mark's statement."""
    tree = ast.parse(data)
    marking = _Marking(first)
    marking.visit(tree)
    return ast.unparse(ast.fix_missing_locations(tree)) + "\n", marking.lines
