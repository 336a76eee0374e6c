"""Imports point one way, between packages and between folders; the pure cores stay pure."""

from __future__ import annotations

import ast
from functools import cache

import pytest

from tests.shape.extensions import COMMANDS, EXTENSIONS, is_within
from tests.shape.modules import Module, component_graph, cycles, file_graph, folder_graph, load

NETWORK = {"ray", "asyncio", "socket"}
FORBIDDEN = {
    "sharding": {"actors", "orchestrator", "checkpoint", *NETWORK},
    "checkpoint": {"actors", "orchestrator", "sharding", *NETWORK},
    "actors": {"orchestrator"},
    # The generator that is handed in is typed `random.Random`; see the last test for the module's own functions.
    "actors.membership": {"torch", "time", *NETWORK},
    "actors.steps": {"torch", "time", "random", *NETWORK},
    "actors.inference.serving": {"torch", "time", "random", *NETWORK},
    "actors.rounding": {"torch", "time", "random", *NETWORK},
    "actors.nat": {"ray", "torch"},
    "actors.transport": {"ray", "torch"},
    "orchestrator.conversations": {"ray", "torch"},
    "orchestrator.data": {"ray", "torch"},
    "orchestrator.preference_pairs": {"ray", "torch"},
    "orchestrator.readers": {"ray", "torch"},
}
WITHOUT_TORCH = (
    "actors.nat.transport_hooks",
    "actors.participant.mesh_actor",
    "actors.participant.process",
    "actors.participant.runtime",
    "actors.rounding.averaging_hooks",
    "actors.shards.ray_group",
    "actors.transport.tcp",
    "orchestrator.data.samples.source",
    "orchestrator.run.participants.report",
)
"""What the process of a MeshActor imports. It stays small and responsive: only shards import torch."""


@cache
def modules() -> dict[str, Module]:
    """The whole project."""
    return load()


def inside(package: str) -> list[Module]:
    """Return the modules of a package, at any depth."""
    return [module for name, module in modules().items() if f"{name}.".startswith(f"{package}.")]


@pytest.mark.parametrize("package", sorted(FORBIDDEN))
def test_packages_import_only_what_they_may(package: str) -> None:
    found = inside(package)
    assert found
    for module in found:
        imports = [name for name in module.imports() if not is_within(name, ["sharding.extensions"])]  # all have hooks
        assert not {name.split(".")[0] for name in imports} & FORBIDDEN[package], module.name


def test_the_product_imports_no_benchmark_test_bed_or_test() -> None:
    for module in modules().values():
        assert not {name.split(".")[0] for name in module.imports()} & {"benchmarks", "tests"}, module.name


def test_only_the_commands_and_the_extensions_import_the_api() -> None:
    users = {name for name, module in modules().items() if "tessera" in {one.split(".")[0] for one in module.imports()}}
    assert {name for name in users if not is_within(name, ["tessera", *COMMANDS, *EXTENSIONS])} == set()


def test_there_is_no_import_cycle_between_files_or_folders() -> None:
    """Type-checking and local imports count, too."""
    assert cycles(file_graph(modules())) == []
    assert cycles(folder_graph(modules())) == []


def test_subfolders_hide_no_import_cycle_between_components() -> None:
    """If `run/checkpoints` imports `artifacts/saved`, then `artifacts/export` must not import `run/local`."""
    graph = component_graph(modules())
    assert {"orchestrator.artifacts", "orchestrator.telemetry"} <= graph["orchestrator.run"]
    assert "orchestrator.run" in graph["orchestrator.inference"]
    assert cycles(graph) == []


def test_each_folder_of_the_step_protocol_imports_only_those_before_it() -> None:
    names = ("consensus", "migrations", "shared", "pipeline", "averaging", "recovery", "rounds", "direct", "member")
    folders = [f"actors.steps.{name}" for name in names]
    graph = folder_graph(modules())
    for place, folder in enumerate(folders):
        assert {other for other in graph[folder] if other.startswith("actors.steps")} <= set(folders[:place]), folder


def test_a_mesh_actor_does_not_import_torch() -> None:
    """Followed through our own packages; imports inside functions do not count."""
    seen: set[str] = set()
    queue = list(WITHOUT_TORCH)
    while queue:
        name = queue.pop()
        if name in seen:
            continue
        seen.add(name)
        imported = set(modules()[name].imports(top_level=True))
        assert "torch" not in {one.split(".")[0] for one in imported}, name
        queue += imported & set(modules())
    assert len(seen) > 20


def test_checkpoints_are_listed_and_verified_without_torch() -> None:
    for module in inside("checkpoint"):
        assert "torch" not in {name.split(".")[0] for name in module.imports(top_level=True)}, module.name


def test_membership_draws_only_from_the_generator_it_was_given() -> None:
    used = {
        node.attr
        for module in inside("actors.membership")
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "random"
    }
    assert used == {"Random"}
    for module in inside("actors.membership"):
        assert "random.Random(" not in module.text, f"{module.name} makes a generator of its own"


@pytest.mark.parametrize(
    ("first", "spared"),
    [
        ("orchestrator.cli.main", {"orchestrator.config.run_config", "numpy", "ray"}),
        (
            "orchestrator.run.starting",
            {"actors.steps.protocol", "actors.transport.tcp", "orchestrator.planning.run_plan"},
        ),
    ],
)
def test_a_command_starts_without_what_it_may_not_need(first: str, spared: set[str]) -> None:
    imported = [first]
    for name in imported:
        if name in modules():
            imported += set(modules()[name].imports(top_level=True)) - set(imported)
    assert len(imported) > 20 and not spared & set(imported)


@pytest.mark.parametrize("extension", ["checks", "club", "large_mesh", "local_steps", "open_run"])
def test_the_core_of_the_step_protocol_imports_no_extension(extension: str) -> None:
    extensions = tuple(f"actors.steps.{name}." for name in ("checks", "club", "large_mesh", "local_steps", "open_run"))
    core = [module for module in inside("actors.steps") if not f"{module.name}.".startswith(extensions)]
    assert len(core) > 50
    for module in core:
        assert not [name for name in module.imports() if name.startswith(f"actors.steps.{extension}")], module.name
