"""The rounds of local steps that follow from a run config."""

from __future__ import annotations

from collections.abc import Iterator

from orchestrator.config.run_config import RunConfig


def undisturbed_rounds(config: RunConfig) -> Iterator[range]:
    """Yield the steps of each round of a run in which none ends early."""
    return config.rounds.starting_at(0)
