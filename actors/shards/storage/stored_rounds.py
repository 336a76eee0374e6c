"""A founder stores each round's average instead of its state, which is fifteen times as large at four bits."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from actors.interface.spec import ParticipantSpec, step_setup
from actors.steps.averaging.formats import decoded, format_of_step
from actors.steps.shared.arrays import rank_ranges
from actors.steps.shared.effects import SaveSnapshot
from checkpoint.states.round_file import RoundTerms, StoredRound, write_round
from checkpoint.states.snapshot_folder import SnapshotFolder


def store_round(folder: SnapshotFolder, snapshot: SaveSnapshot) -> StoredRound:
    """Write the round of a snapshot. Raises OSError and DamagedError."""
    applied = snapshot.round
    assert applied is not None
    step = applied.before[1]
    terms = RoundTerms(step, snapshot.commit - step, applied.elements, applied.replicas, applied.codec_learns)
    place = (snapshot.timeline, snapshot.commit)
    return StoredRound(folder.save_round(place, applied.before, lambda file: write_round(file, terms, applied.chunks)))


def apply_stored_round(engine: Any, spec: ParticipantSpec, rank: int, path: Path) -> None:
    """Take a round's outer step again. Each rank checks the whole file, so that all of them fail alike."""
    stored = StoredRound(path)
    terms = stored.terms
    format_ = format_of_step(step_setup(spec), spec.stage.index, terms.step, terms.elements, terms.replicas)
    average = decoded(format_, map(stored.verified, range(len(stored.hashes))))
    own = rank_ranges(terms.elements, spec.local.world_size)[rank]
    engine.apply_round(average[own.start : own.stop], terms.step, terms.length, terms.codec_learns)
