"""Own parts as the processes of a run see them."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tessera
from sharding.parts import load_part
from tessera import registry


@pytest.fixture
def register(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., None]]:
    """Registers a part, and hands it over to this process as to a child."""
    monkeypatch.setattr(registry, "_parts", {})
    monkeypatch.setattr("sys.path", list(sys.path))

    def handed_over(kind: registry.Kind, name: str, part: Callable[..., object]) -> None:
        tessera.register(kind, name, part)
        for variable, value in registry.hand_over(tmp_path).items():
            monkeypatch.setenv(variable, value)
        load_part.cache_clear()

    yield handed_over
    load_part.cache_clear()
