"""The core never asks whether an extension is on. It asks a policy or a hook what to do."""

import ast

import pytest

from tests.shape.extensions import EXTENSIONS, is_within
from tests.shape.modules import load

SWITCHES = {"hosted", "labs", "reserved_stages", "is_open", "flowing", "has_flowing_rounds", "may_flow"}
"""The settings that switch an extension on, and what merely repeats them."""


def questions(tree: ast.AST) -> set[str]:
    """Return the switches that some code reads, as attributes or by `getattr`."""
    asked = set()
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=owner, attr="is_large") if ast.unparse(owner).endswith(("context", "mesh")):
                asked.add("is_large")
            case ast.Attribute(attr=name) if name in SWITCHES:
                asked.add(name)
            case ast.Call(func=ast.Name("getattr"), args=[_, ast.Constant(str(name)), *_]) if name in SWITCHES:
                asked.add(name)
    return asked


@pytest.mark.slow
def test_the_core_of_a_participant_reads_no_switch_of_an_extension():
    names = [name for name in load() if is_within(name, ["actors", "checkpoint"]) and not is_within(name, EXTENSIONS)]
    assert {"actors.steps.protocol", "actors.participant.runtime"} <= set(names)
    asked = {name: questions(load()[name].tree) for name in names}
    assert {name: switches for name, switches in asked.items() if switches} == {}


@pytest.mark.slow
def test_the_core_of_the_driver_reads_no_switch_of_an_extension():
    others = [*EXTENSIONS, "orchestrator.run.reference"]  # the reference computes what an extension's rounds do
    names = [name for name in load() if is_within(name, ["orchestrator", "tessera"]) and not is_within(name, others)]
    assert {"orchestrator.run.driver", "orchestrator.config.checks", "tessera.worker"} <= set(names)
    asked = {name: questions(load()[name].tree) for name in names}
    assert {name: switches for name, switches in asked.items() if switches} == {}


@pytest.mark.parametrize(
    ("source", "asked"),
    [
        ("if spec.mesh.hosted: wait()", {"hosted"}),
        ("fewest = 1 if run.layout.reserved_stages else 2", {"reserved_stages"}),
        ("self._context.mesh.is_large", {"is_large"}),
        ("getattr(mesh, 'hosted', False)", {"hosted"}),
        ("frame.is_large or context.mesh.rules.change_window", set()),
    ],
)
def test_a_question_is_found(source, asked):
    assert questions(ast.parse(source)) == asked
