"""Hooks find what the folders of a package offer, and import nothing else."""

import sys

import pytest

from sharding.extensions import Hook, MissingExtensionError


@pytest.fixture
def package(tmp_path, monkeypatch):
    """The name of a package with three extensions. Each test has its own, since found modules are remembered."""
    name = tmp_path.name
    files = {
        "__init__.py": "",
        "second/__init__.py": f"HOOK_MODULES = ('{name}.second.hooks',)",
        "second/hooks.py": "GREETING = 'second'",
        "first/__init__.py": f"HOOK_MODULES = ('{name}.first.hooks', '{name}.first.broken_hooks')",
        "first/hooks.py": "GREETING = 'first'\nFAREWELL = 'bye'",
        "first/broken_hooks.py": "import a_library_that_is_missing",
        "third/__init__.py": "",
        "third/hooks.py": "raise AssertionError('it is not listed')",
        "removed/__pycache__/hooks.pyc": "",
    }
    for place, text in files.items():
        path = tmp_path / name / place
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield name
    for module in [module for module in sys.modules if module.partition(".")[0] == name]:
        del sys.modules[module]


def test_a_hook_has_what_each_folder_offers_in_the_order_of_their_names(package):
    assert Hook(package, "hooks", "GREETING").all() == ["first", "second"]
    assert Hook(package, "hooks", "FAREWELL").require("Leaving") == "bye"


def test_a_hook_that_nobody_fills_is_empty_and_says_so_when_it_is_required(package):
    hook = Hook(package, "other_hooks", "GREETING")
    assert hook.all() == []
    with pytest.raises(MissingExtensionError, match=r"^tessera\.plan needs an extension that this copy"):
        hook.require("tessera.plan")


def test_a_broken_extension_is_not_taken_for_an_absent_one(package):
    with pytest.raises(ModuleNotFoundError, match="a_library_that_is_missing"):
        Hook(package, "broken_hooks", "GREETING").all()
