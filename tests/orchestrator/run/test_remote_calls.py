"""Ray does not check remote calls before they run, so this does: names and arguments of all calls to participants."""

from __future__ import annotations

import ast
import inspect
from pathlib import Path
from typing import Any

import pytest

from actors.participant.mesh_actor import MeshActor
from orchestrator.run.mirror.actor import CheckpointMirror

ROOT = Path(__file__).resolve().parents[3]
FILES = [
    path
    for folder in ("cli", "run", "inference/answering", "open_run/admission")
    for path in sorted((ROOT / "orchestrator" / folder).rglob("*.py"))
]


def remote_calls() -> list[tuple[str, ast.Call]]:
    """Return (method, call) for every `actor.METHOD.remote(...)`, whatever holds the actor."""
    return [
        (node.func.value.attr, node)
        for path in FILES
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and node.func.attr == "remote"
        and isinstance(node.func.value, ast.Attribute)
    ]


@pytest.mark.parametrize(("method", "call"), remote_calls(), ids=lambda value: value if isinstance(value, str) else "")
def test_a_remote_call_fits_the_method_of_the_mesh_actor(method: str, call: ast.Call) -> None:
    actor: Any = CheckpointMirror if "mirror" in ast.unparse(call.func) else MeshActor
    signature = inspect.signature(getattr(actor.__ray_metadata__.modified_class, method))
    keywords = {keyword.arg: None for keyword in call.keywords if keyword.arg is not None}
    if not any(isinstance(argument, ast.Starred) for argument in call.args):
        signature.bind(None, *call.args, **keywords)


def test_the_remote_calls_are_found() -> None:
    assert {"open", "listen", "start", "poll", "status", "stop", "leave", "end"} <= {name for name, _ in remote_calls()}
