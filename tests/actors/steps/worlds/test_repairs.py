"""A fault that a second check repairs shows as a number out of its range; `test_worlds` looks at right worlds."""

from __future__ import annotations

import os
from dataclasses import replace

import pytest

from actors.steps.recovery.fetcher import StateFetcher
from actors.steps.shared.events import ChunkStored
from tests.actors.steps.worlds.repairs import out_of_range
from tests.worlds.seeds import many
from tests.worlds.steps import seeds

WORLDS = 24


@pytest.mark.slow
def test_chunks_that_are_wrongly_refused_show_in_the_number_of_repairs(monkeypatch: pytest.MonkeyPatch) -> None:
    right, calls = StateFetcher.stored, [0]

    def stored(self: StateFetcher, event: ChunkStored) -> None:
        calls[0] += 1
        right(self, replace(event, intact=calls[0] % 5 != 0))

    monkeypatch.setattr(StateFetcher, "stored", stored)
    reached, broken = many(seeds.one, range(WORLDS), os.cpu_count() or 2)
    assert not broken, "the states are fetched from others, and every world comes right"
    assert "damaged" in out_of_range(reached, WORLDS)
