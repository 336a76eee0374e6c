"""The Python files of the project, and which of them import which, type-checking and local imports included."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path

from tests.shape.extensions import COMMANDS, is_within

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("tessera", "orchestrator", "actors", "sharding", "checkpoint")
Graph = Mapping[str, set[str]]


@dataclass(frozen=True)
class Module:
    """One file."""

    name: str
    """Dotted, as in an import; a package has the name of its folder."""
    path: Path

    @cached_property
    def text(self) -> str:
        """The source."""
        return self.path.read_text()

    @cached_property
    def tree(self) -> ast.Module:
        """The syntax tree."""
        return ast.parse(self.text)

    @cached_property
    def statements(self) -> list[ast.AST]:
        """Its statements at any depth, without the expressions, which are most of a tree."""
        found: list[ast.AST] = list(self.tree.body)
        for node in found:
            for part in ("body", "orelse", "finalbody", "handlers", "cases"):
                found += getattr(node, part, ())
        return found

    @property
    def folder(self) -> str:
        """The package that holds the file, dotted."""
        return self.name if self.path.name == "__init__.py" else self.name.rpartition(".")[0]

    def imports(self, *, top_level: bool = False) -> Iterator[str]:
        """Yield what is imported, dotted: `a.b` for `import a.b`, `a.b` and `a.b.c` for `from a.b import c`."""
        for node in self.tree.body if top_level else self.statements:
            if isinstance(node, ast.Import):
                yield from (alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and node.level == 0:
                yield node.module
                yield from (f"{node.module}.{alias.name}" for alias in node.names)


@cache
def load(root: Path = ROOT, packages: tuple[str, ...] = PACKAGES) -> dict[str, Module]:
    """Return the modules of the packages by name. Callers share them."""
    modules = {}
    for path in sorted(file for package in packages for file in (root / package).rglob("*.py")):
        parts = path.relative_to(root).with_suffix("").parts
        name = ".".join(parts[:-1] if parts[-1] == "__init__" else parts)
        modules[name] = Module(name, path)
    return modules


def file_graph(modules: Mapping[str, Module]) -> dict[str, set[str]]:
    """Return module -> other modules of the project that it imports."""
    graph = {}
    for name, module in modules.items():
        wanted = {one for one in module.imports() if one in modules and one != name}
        # `from a.b import c` names the package a.b as well as its module a.b.c: only the module counts
        graph[name] = {one for one in wanted if not any(other.startswith(one + ".") for other in wanted)}
    return graph


def folder_graph(modules: Mapping[str, Module]) -> dict[str, set[str]]:
    """Return folder -> other folders whose modules its own import."""
    graph: dict[str, set[str]] = {module.folder: set() for module in modules.values()}
    for name, wanted in file_graph(modules).items():
        own = modules[name].folder
        graph[own] |= {modules[other].folder for other in wanted} - {own}
    return graph


def component_graph(modules: Mapping[str, Module]) -> dict[str, set[str]]:
    """Return the imports between components. A component is a file or a whole folder directly below a package.

    An extension's commands lie above the command line, and the rest of it below, so they are a component of their own.
    """
    component = {name: ".".join(name.split(".")[: 3 if is_within(name, COMMANDS[1:]) else 2]) for name in modules}
    graph: dict[str, set[str]] = {one: set() for one in component.values()}
    for name, wanted in file_graph(modules).items():
        graph[component[name]] |= {component[other] for other in wanted} - {component[name]}
    return graph


def cycles(graph: Graph) -> list[list[str]]:
    """Return the groups of nodes that reach each other (Tarjan 1972), each sorted."""
    index: dict[str, int] = {}
    low: dict[str, int] = {}
    stack: list[str] = []
    found: list[list[str]] = []

    def visit(node: str) -> None:
        index[node] = low[node] = len(index)
        stack.append(node)
        for other in sorted(graph.get(node, ())):
            if other not in index:
                visit(other)
                low[node] = min(low[node], low[other])
            elif other in stack:
                low[node] = min(low[node], index[other])
        if low[node] == index[node]:
            group = stack[stack.index(node) :]
            del stack[stack.index(node) :]
            if len(group) > 1:
                found.append(sorted(group))

    for node in sorted(graph):
        if node not in index:
            visit(node)
    return found
