"""The hooks through which extensions reach the core, which neither imports nor names them.

The core declares a hook beside the code that calls it:

    FEATURES: Hook[FeatureMaker] = Hook("orchestrator", "driver_hooks", "features")

A folder of that package fills it with a function `features` in its `driver_hooks.py`, and lists that module in
`HOOK_MODULES` of its `__init__.py`. These are no entry points, because a Ray job runs from an uploaded checkout in
which nothing is installed. Removing an extension's folder therefore removes what it adds. Extensions may import each
other, as clubs import tickets, so those that build on a removed one have to go with it.

A hook's modules are imported when it is first used. One that every run or command uses has to be light: it imports
its extension's libraries only once it has found that they are needed.

This module is in the lowest package, so that all others can declare hooks. Users' own code comes through `parts.py`.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache
from importlib import import_module
from pkgutil import iter_modules
from types import ModuleType


class MissingExtensionError(ValueError):
    """A setting or a call needs an extension whose folder is absent. The message is one sentence for the user."""

    @classmethod
    def needed_by(cls, purpose: str) -> MissingExtensionError:
        """Return the error for a setting or a call, which `purpose` names as the user knows it."""
        return cls(f"{purpose} needs an extension that this copy of Tessera lacks: install the whole of tessera-train.")


@dataclass(frozen=True)
class Hook[T]:
    """The objects of type `T` that are called `PACKAGE.*.MODULE.NAME`."""

    package: str
    """The package whose folders are searched. Deeper folders are not."""
    module: str
    """The file in an extension's folder, without `.py`. Hooks that are needed at the same time share one."""
    name: str
    """The function or constant in that file. An extension leaves out those that it does not need."""

    def all(self) -> list[T]:
        """Return what each extension offers, in the order of their folders' names. That may be nothing."""
        modules = _modules(self.package, self.module)
        return [getattr(module, self.name) for module in modules if hasattr(module, self.name)]

    def one_or(self, default: T) -> T:
        """Return what the one extension offers that fills this hook, or else the core's own."""
        (only,) = self.all() or [default]
        return only

    def require(self, purpose: str) -> T:
        """Return what the one extension offers that fills this hook. Raises MissingExtensionError about `purpose`."""
        offered = self.all()
        if not offered:
            raise MissingExtensionError.needed_by(purpose)
        (only,) = offered
        return only


@cache
def _modules(package: str, module: str) -> tuple[ModuleType, ...]:
    folders = [f"{package}.{entry.name}" for entry in iter_modules(import_module(package).__path__) if entry.ispkg]
    listed = {name for folder in folders for name in getattr(import_module(folder), "HOOK_MODULES", ())}
    return tuple(import_module(f"{folder}.{module}") for folder in folders if f"{folder}.{module}" in listed)
