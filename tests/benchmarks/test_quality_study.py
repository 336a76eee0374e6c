"""The study of the settings for homes: a very small training, and the stored ones."""

from __future__ import annotations

import math
from pydoc_data.topics import topics

import pytest

from benchmarks.quality import training
from benchmarks.quality.arms import ALONE, ARMS, SMALL, Arm, Size
from benchmarks.quality.command import STORED
from benchmarks.quality.results import Results
from benchmarks.quality.study import stored, train_missing
from orchestrator.installation.import_path import ROOT

TINY = Size(width=32, sequences=2, seq_len=16, steps=5, vocab_size=300, held_out=2, validate_every=3, seeds=(1,))
ROUNDS = Arm("rounds", ("averaging.interval=2", "averaging.growth=0"))


@pytest.mark.slow
@pytest.mark.parametrize("arm", [ROUNDS, ALONE], ids=lambda arm: arm.name)
def test_an_interrupted_training_ends_with_the_same_losses(arm, tmp_path, monkeypatch):
    (text := tmp_path / "text.txt").write_text(topics["types"])
    monkeypatch.setattr(training, "speeches", lambda: text)
    monkeypatch.setitem(ARMS, arm.name, arm)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    train_missing(tmp_path / "interrupted", TINY, [arm], deadline=0.0)
    assert not stored(tmp_path / "interrupted", TINY) and list(tmp_path.rglob("*.unfinished"))
    losses = []
    for folder in (tmp_path / "interrupted", tmp_path / "undisturbed"):
        train_missing(folder, TINY, [arm], math.inf)
        losses.append(stored(folder, TINY)[arm][1].losses)
    assert losses[0] == losses[1] and [tokens for tokens, _ in losses[0]] == [64, 160]


def test_the_studies_have_the_loss_of_stored_trainings_with_the_shipped_settings():
    results = Results(SMALL, stored(STORED, SMALL))
    figures = results.figures()
    assert figures["frozen_loss_excess"] > figures["home_loss_excess"] and figures["tokens_in_full_rounds"] > 0.5
    (row,) = (one for one in (ROOT / "benchmarks/STUDIES.md").read_text().splitlines() if "| `home_loss_excess`" in one)
    assert f"| **{100 * figures['home_loss_excess']:.1f} %**" in row
    assert figures["trainings_missing"] == 0 and figures["home_loss_excess"] < 0.02
    assert "frozen" in results.plot()
