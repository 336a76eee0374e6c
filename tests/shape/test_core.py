"""The core neither imports nor names an extension, and nothing imports the commands."""

import ast
import re
from importlib import import_module

import pytest

from orchestrator.cli.command_modules import COMMAND_MODULES
from tests.shape.extensions import COMMANDS, EXTENSIONS, is_within
from tests.shape.modules import Module, load

DOTTED = re.compile(r"\w+(?:\.\w+)+")
ENTRY_POINT = "orchestrator.__main__"


def used_names(module):
    """Return what a module imports anywhere, and the dotted names in its strings, which could be imported or run."""
    nodes = list(ast.walk(module.tree))
    assert not any(isinstance(node, ast.ImportFrom) and node.level for node in nodes), (
        "a relative import hides its name"
    )
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]
    return {*module.imports(), *(name for text in constants if isinstance(text, str) for name in DOTTED.findall(text))}


def arrows(modules, targets):
    return sorted((module.name, name) for module in modules for name in used_names(module) if is_within(name, targets))


def test_every_listed_extension_is_a_package():
    assert {load()[name].path.name for name in EXTENSIONS} == {"__init__.py"}


@pytest.mark.slow
def test_the_core_imports_no_extension():
    core = [module for name, module in load().items() if not is_within(name, EXTENSIONS)]
    assert {"orchestrator.run.driver", "tessera.worker", "actors.steps.protocol"} <= {module.name for module in core}
    assert [arrow for arrow in arrows(core, EXTENSIONS) if arrow[1] not in COMMAND_MODULES] == []


@pytest.mark.slow
def test_only_the_entry_point_imports_the_commands():
    others = [module for name, module in load().items() if not is_within(name, COMMANDS)]
    assert {user for user, _ in arrows(others, COMMANDS)} == {ENTRY_POINT}


def test_every_module_of_commands_is_listed():
    assert set(COMMAND_MODULES) == {name for name in load() if re.fullmatch(r"orchestrator\.\w+\.commands\.\w+", name)}


def test_every_listed_module_of_hooks_exists():
    """A missing one would break its hooks for all extensions."""
    packages = [name for name, module in load().items() if re.search(r"(?m)^HOOK_MODULES\b", module.text)]
    listed = {name for package in packages for name in import_module(package).HOOK_MODULES}
    assert "orchestrator.club.api_hooks" in listed
    assert listed - load().keys() == set()


def test_each_hook_is_filled():
    """A misspelt name would look like an extension that is absent."""
    calls = [
        node
        for module in load().values()
        if "Hook(" in module.text
        for node in ast.walk(module.tree)
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Hook"
    ]
    assert len(calls) > 5
    for call in calls:
        package, file, name = map(ast.literal_eval, call.args)
        fillers = [module for dotted, module in load().items() if re.fullmatch(rf"{package}\.\w+\.{file}", dotted)]
        assert any(re.search(rf"(?m)^((async )?def |class )?{name}\b", module.text) for module in fillers), ast.unparse(
            call
        )
        for module in fillers:
            assert module.name in import_module(module.name.removesuffix(f".{file}")).HOOK_MODULES


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from orchestrator import club", True),
        ("def later():\n    import orchestrator.club.host", True),
        ("if TYPE_CHECKING:\n    from orchestrator.club.host import Host", True),
        ("import_module('orchestrator.club.host')", True),
        ("run(f'{python} -m orchestrator.club.host')", True),
        ("'''See orchestrator.club.host.'''", False),
        ("import orchestrator.clubs", False),
    ],
)
def test_hidden_imports_are_found(tmp_path, source, is_found):
    (tmp_path / "core.py").write_text(source)
    assert bool(arrows([Module("core", tmp_path / "core.py")], EXTENSIONS)) == is_found
