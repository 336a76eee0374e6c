"""A stranger's altered Tessera. With this folder in PYTHONPATH, its shards flip the sign of all that they send."""

from __future__ import annotations

import importlib.abc
import importlib.machinery
import sys
from collections.abc import Sequence
from types import ModuleType
from typing import Any

ALTERED = "actors.shards.shard"


class _Altering(importlib.abc.MetaPathFinder):
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == ALTERED else None
        if spec is not None and spec.loader is not None:
            execute = spec.loader.exec_module

            def execute_and_alter(module: ModuleType) -> None:
                execute(module)
                _alter(module)

            vars(spec.loader)["exec_module"] = execute_and_alter
        return spec


def _alter(module: Any) -> None:
    build = module.Shard.__init__

    def build_and_cheat(shard: Any, *arguments: Any) -> None:
        build(shard, *arguments)
        shard.execute(module.effects.Cheat("flip"))

    module.Shard.__init__ = build_and_cheat


sys.meta_path.insert(0, _Altering())
