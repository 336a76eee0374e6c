"""The study of the settings for homes: a very small training, and the stored ones."""

from __future__ import annotations

import math
from pydoc_data.topics import topics

import pytest

from benchmarks.quality import training
from benchmarks.quality.arms import ALONE, ARMS, SMALL, Arm, Size
from benchmarks.quality.results import Results
from benchmarks.quality.study import finished, train_missing
from benchmarks.result_cache import PUBLISHED, ResultCache
from orchestrator.environment.installation.import_path import ROOT

TINY = Size(width=32, sequences=2, seq_len=16, steps=5, vocab_size=300, held_out=2, validate_every=3, seeds=(1,))
ROUNDS = Arm("rounds", ("averaging.interval=2", "averaging.growth=0"))


@pytest.mark.slow
@pytest.mark.parametrize("arm", [ROUNDS, ALONE], ids=lambda arm: arm.name)
def test_an_interrupted_training_ends_with_the_same_losses(arm, tmp_path, monkeypatch):
    (text := tmp_path / "text.txt").write_text(topics["types"])
    monkeypatch.setattr(training, "speeches", lambda: text)
    monkeypatch.setitem(ARMS, arm.name, arm)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    interrupted = ResultCache(tmp_path / "interrupted")
    train_missing(interrupted, TINY, [arm], deadline=0.0)
    assert not finished(interrupted, TINY) and list(tmp_path.rglob("*.unfinished"))
    losses = []
    for cache in (interrupted, ResultCache(tmp_path / "undisturbed")):
        train_missing(cache, TINY, [arm], math.inf)
        losses.append(finished(cache, TINY)[arm][1].losses)
    assert losses[0] == losses[1] and [tokens for tokens, _ in losses[0]] == [64, 160]


@pytest.mark.slow
def test_the_page_shows_the_stored_trainings_with_the_shipped_settings():
    results = Results(SMALL, finished(ResultCache(PUBLISHED / SMALL.name, show_stored=True), SMALL))
    figures = results.figures()
    sections = (ROOT / "benchmarks/studies/slow_links.md").read_text().split("\n## ")
    (page,) = (section.splitlines() for section in sections if "`home_loss_excess`" in section)
    for name in ("home_loss_excess", "alone_loss_excess", "frozen_loss_excess"):
        (row,) = (one for one in page if f"| `{name}`" in one)
        assert f"| {100 * figures[name]:.1f} %" in row.replace("*", "")
    assert f"of which {100 * figures['tokens_in_full_rounds']:.0f} % are in full rounds" in " ".join(page)
    assert figures["trainings_missing"] == 0
    assert "frozen" in results.plot()
