"""Finds the former modules of `sharding`, also in a program that imports no other package of the project."""

from __future__ import annotations

from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType


class RenamedImporter:
    """Asks the table of moved modules for one that no other finder has.

    It imports the table only then, so `sharding` still works beside a user's own `checkpoint.py`.
    """

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("sharding."):
            return None
        from checkpoint.compat.moved import Importer

        return Importer().find_spec(name, path)
