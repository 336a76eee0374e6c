"""Own parts as the processes of a run see them."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import tessera
from sharding.config import ModelConfig
from sharding.custom_block.measure import measured
from sharding.parts import load_part
from tessera import registry
from tests.api.blocks import LLAMA, experts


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


@pytest.fixture
def own(register):
    """Returns the measured model with a block; by default the example's."""

    def model(block=None, base: ModelConfig = LLAMA, tokens: int = 16, **options) -> ModelConfig:
        register("block", "own", block or experts())
        return measured(dataclasses.replace(base, block="own", block_options=options), tokens)

    return model
