"""Finds the former modules of `orchestrator`, for `import` and `python -m`: benchmarks, test beds, and renamed ones.

It imports `checkpoint.compat` late: a user's folder may hide that package, and `main` must get far enough to say so.
"""

from __future__ import annotations

import importlib.util
import sys
import warnings
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

from orchestrator.environment.installation.import_path import ROOT

MOVED = {
    "orchestrator.bench": "benchmarks",
    "orchestrator.benchmarks": "benchmarks",
    "orchestrator.testbed": "benchmarks.testbed",
}
MOVED_AGAIN = {"orchestrator.benchmarks.actor_overhead": "benchmarks.pipeline.actor_overhead"}


class LabImporter:
    """Finds a benchmark or test bed by its old name, and loads the new module in its place."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Raises ModuleNotFoundError in an installed wheel."""
        old = ".".join(name.split(".")[:2])
        if old not in MOVED:
            return None
        if not (ROOT / "benchmarks" / "testbed").is_dir():
            where = "is not installed with Tessera: it is in the folder benchmarks/ of a checkout of the sources."
            raise ModuleNotFoundError(f"{old} {where}", name=old)
        if str(ROOT) not in sys.path:  # an editable installation knows only the packages of the wheel
            sys.path.append(str(ROOT))
        new = importlib.util.find_spec(MOVED_AGAIN.get(name, MOVED[old] + name.removeprefix(old)))
        if new is None:
            return None
        is_package = new.submodule_search_locations is not None
        return ModuleSpec(name, _Alias(new), origin=new.origin, is_package=is_package)  # type: ignore[arg-type]


class RenamedImporter:
    """Asks the table of moved modules for one that no other finder has."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("orchestrator."):
            return None
        from checkpoint.compat.moved import Importer

        return Importer().find_spec(name, path)


class _Alias:
    def __init__(self, new: ModuleSpec) -> None:
        self._new = new

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        if module.__name__ in MOVED:
            warnings.warn(f"{module.__name__} is now {self._new.name}.", FutureWarning, stacklevel=2)
        sys.modules[module.__name__] = importlib.import_module(self._new.name)

    def get_code(self, name: str) -> CodeType:
        """Return what `python -m` runs."""
        return self._new.loader.get_code(self._new.name)  # type: ignore[union-attr, no-any-return]
