"""The core never asks whether an extension is on. It asks a policy or a hook what to do."""

import ast
import re

import pytest

from tests.shape.extensions import EXTENSIONS, is_within
from tests.shape.modules import load

SWITCHES = {"hosted", "labs", "reserved_stages", "is_open", "flowing", "has_flowing_rounds", "may_flow"}
SWITCHES |= {"majority_cuts", "lost_lab_wait_s", "is_of_club"}
"""The settings that switch an extension on, and what merely repeats them."""
TRANSLATORS = {"actors.interface.spec": {"serve.only"}, "orchestrator.config.run_config": {"serve.only"}}
"""These two say in the core's own word what a setting means: `trains`."""
MODES = re.compile("members_return|has_holders|is_holder|is_contributor")
"""The questions about a run's members that only an extension may ask."""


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
def test_the_core_never_asks_whether_members_return_or_who_is_a_holder_or_a_contributor():
    names = core("actors", "checkpoint", "orchestrator", "sharding", "tessera")
    lines = {name: [line.strip() for line in load()[name].text.splitlines() if MODES.search(line)] for name in names}
    assert {name: found for name, found in lines.items() if found} == {}


@pytest.mark.slow
def test_nothing_probes_an_engine():
    def probes(name):
        calls = (node for node in ast.walk(load()[name].tree) if isinstance(node, ast.Call))
        looked_up = (call.args[0] for call in calls if ast.unparse(call.func) in ("getattr", "hasattr"))
        return any(ast.unparse(owner).endswith("engine") for owner in looked_up)

    assert list(filter(probes, core("actors", "orchestrator"))) == []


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
