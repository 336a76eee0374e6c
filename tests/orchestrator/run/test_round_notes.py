"""A run says at its start when checkpoints or validations do not fit its rounds."""

from __future__ import annotations

import pytest

from orchestrator.config.loading import load
from orchestrator.run.preparation.start_notes import round_notes


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        ("averaging.interval=1 checkpoint.url=saved checkpoint.interval=3", []),
        ("averaging.interval=1 averaging.flowing=true", ["every step waits for the slowest member. Flowing rounds"]),
        ("train.validate_every=0", []),
        ("train.validate_every=32 checkpoint.url=saved checkpoint.interval=500", []),
        ("train.validate_every=25", ["at the beginning of the round"]),
        ("train.validate_every=100", ["to 25 steps, so replicas average more often. With train.validate_every=128"]),
        ("train.validate_every=0 checkpoint.url=saved checkpoint.interval=10", ["to 10 steps"]),
        ("train.validate_every=0 checkpoint.url=saved checkpoint.interval=16 train.steps=48", ["none has more than 3"]),
    ],
)
def test_only_settings_that_do_not_fit_are_named(settings: str, said: list[str]) -> None:
    notes = round_notes(load(None, ["train.steps=1000", "averaging.interval=32", *settings.split()]))
    assert all(part in note for part, note in zip(said, notes, strict=True))
