"""The core never asks whether an extension is on. It asks a policy or a hook what to do."""

import ast

import pytest

from tests.shape.extensions import EXTENSIONS, is_within
from tests.shape.modules import load

SWITCHES = {"hosted", "labs", "reserved_stages", "is_open", "flowing", "has_flowing_rounds", "may_flow"}
SWITCHES |= {"majority_cuts", "lost_lab_wait_s", "is_of_club"}
"""The settings that switch an extension on, and what merely repeats them."""
TRANSLATORS = {"actors.interface.spec": {"serve.only"}, "orchestrator.config.run_config": {"serve.only"}}
"""These two say in the core's own word what a setting means: `trains`."""
HOLDERS = {
    *("actors.shards.memory_fit", "actors.shards.storage.state_saver", "sharding.config", "sharding.engine.engine"),
    *("actors.steps.shared.setup", "orchestrator.config.checks"),
    *("orchestrator.run.cluster.shard_resources", "orchestrator.run.participants.launcher"),
}
"""The core starts, sizes and seats holders. What else differs in a run with them is a `RecoveryRules`."""


def core(*packages: str) -> list[str]:
    """Return the modules of the core in these packages. Readers of stored data have to know what was on."""
    others = [*EXTENSIONS, "orchestrator.run.reference"]  # the reference computes what an extension's rounds do
    names = (name for name in load() if is_within(name, packages) and not is_within(name, others))
    return [name for name in names if "migrations" not in name.split(".")]


def questions(tree: ast.AST) -> set[str]:
    """Return the switches that some code reads, as attributes or by `getattr`."""
    asked = set()
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=owner, attr="is_large") if ast.unparse(owner).endswith(("context", "mesh")):
                asked.add("is_large")
            case ast.Attribute(value=ast.Attribute(attr="serve") | ast.Name("serve"), attr=name) if name != "get":
                asked.add(f"serve.{name}")
            case ast.Attribute(attr=name) if name in SWITCHES:
                asked.add(name)
            case ast.Call(func=ast.Name("getattr"), args=[_, ast.Constant(str(name)), *_]) if name in SWITCHES:
                asked.add(name)
    return asked


@pytest.mark.slow
def test_the_core_of_a_participant_reads_no_switch_of_an_extension():
    names = core("actors", "checkpoint")
    assert {"actors.steps.protocol", "actors.participant.runtime"} <= set(names)
    asked = {name: questions(load()[name].tree) - TRANSLATORS.get(name, set()) for name in names}
    assert {name: switches for name, switches in asked.items() if switches} == {}


@pytest.mark.slow
def test_the_core_of_the_driver_reads_no_switch_of_an_extension():
    names = core("orchestrator", "tessera")
    assert {"orchestrator.run.driver", "orchestrator.config.checks", "tessera.worker"} <= set(names)
    asked = {name: questions(load()[name].tree) - TRANSLATORS.get(name, set()) for name in names}
    assert {name: switches for name, switches in asked.items() if switches} == {}


@pytest.mark.slow
def test_only_what_looks_after_holders_asks_for_them():
    def asks(name):
        return any(
            isinstance(node, ast.Attribute) and node.attr == "has_holders" for node in ast.walk(load()[name].tree)
        )

    assert set(filter(asks, core("actors", "checkpoint", "orchestrator", "sharding", "tessera"))) == HOLDERS


@pytest.mark.parametrize(
    ("source", "asked"),
    [
        ("if spec.mesh.hosted: wait()", {"hosted"}),
        ("fewest = 1 if run.layout.reserved_stages else 2", {"reserved_stages"}),
        ("self._context.mesh.is_large", {"is_large"}),
        ("getattr(mesh, 'hosted', False)", {"hosted"}),
        (
            "config.serve.lan or serve.answers or run.layout.majority_cuts",
            {"serve.lan", "serve.answers", "majority_cuts"},
        ),
        ("frame.is_large or context.mesh.rules.change_window", set()),
    ],
)
def test_a_question_is_found(source, asked):
    assert questions(ast.parse(source)) == asked
