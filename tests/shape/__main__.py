"""Prints the shape of the tree: sizes and import cycles."""

from __future__ import annotations

import argparse
from collections.abc import Mapping

from rich.console import Console
from rich.table import Table

from tests.shape import measures
from tests.shape.modules import PACKAGES, Module, cycles, file_graph, folder_graph, load


def sizes(modules: Mapping[str, Module]) -> Table:
    """Return a row for each package, and one for all of them."""
    table = Table("package", "files", "lines", "file p50/p90/max", "function p50/p90/max", box=None)
    packages = measures.by_package(modules)
    for name, members in [*packages.items(), ("all", list(modules.values()))]:
        files, functions = measures.file_sizes(members), measures.function_sizes(members)
        quantiles = [
            "/".join(str(measures.quantile(of, share)) for share in (0.5, 0.9, 1)) for of in (files, functions)
        ]
        table.add_row(name, str(len(files)), str(sum(size.lines for size in files)), *quantiles)
    return table


def main() -> None:
    """Entry point."""
    parser = argparse.ArgumentParser(prog="scripts/shape", description=__doc__)
    parser.add_argument("--tests", action="store_true", help="include tests and benchmarks")
    modules = load(packages=(*PACKAGES, "benchmarks", "tests") if parser.parse_args().tests else PACKAGES)
    console = Console(highlight=False, soft_wrap=True)
    console.print(sizes(modules))
    files, functions = measures.file_sizes(modules.values()), measures.function_sizes(modules.values())
    console.print(f"\nlongest file: {files[0].where} ({files[0].lines} lines)")
    console.print(f"longest function: {functions[0].where} ({functions[0].lines} lines)")
    for what, graph in (("files", file_graph(modules)), ("folders", folder_graph(modules))):
        found = cycles(graph)
        console.print(f"import cycles between {what}: {len(found)}")
        for group in found:
            console.print(f"  {', '.join(group)}")


if __name__ == "__main__":
    main()
