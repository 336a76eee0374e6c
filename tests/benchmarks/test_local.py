"""`scripts/bench local` compares speeds only if both sides train alike, and measures the memory of real ranks."""

from __future__ import annotations

from dataclasses import replace

import pytest

from benchmarks.local import cases, memory
from benchmarks.local.peers import CONTESTS, paired_steps

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def own_environment(monkeypatch):
    """`RankProcesses` sets this variable for its forks."""
    monkeypatch.setenv("DS_ACCELERATOR", "cpu")


def tiny(contest):
    return replace(contest.sizes["small"], width=32, layers=1, tokens=16, vocabulary=512)


@pytest.mark.parametrize("name", CONTESTS)
def test_each_peer_runs_in_all_its_variants_and_gets_our_losses(name, tmp_path, capsys):
    contest = CONTESTS[name]
    pairs = paired_steps(contest, tiny(contest), tmp_path / "model", pairs=2)
    assert len(pairs) == 2
    assert all(ours.loss == pytest.approx(theirs.loss, abs=1e-5) for ours, theirs in pairs)
    assert "does not run" not in capsys.readouterr().err


def test_no_speed_is_reported_for_another_training(tmp_path):
    contest = CONTESTS["tp_over_transformers"]
    without_updates = replace(contest, setting=f"{contest.setting} optimizer.lr=0")
    with pytest.raises(SystemExit, match=r"losses .* differ"):
        paired_steps(without_updates, tiny(contest), tmp_path / "model", pairs=2)


def test_the_measured_memory_for_experts_is_halved_by_expert_ranks_and_not_by_plain_copies(tmp_path):
    large = replace(memory.MIXTURE, layers=1)
    small = replace(large, experts=2)
    assert memory.ratio(large, small, cases.EXPERT, tmp_path) < 0.7
    assert memory.ratio(large, small, f"{cases.DATA} local.zero_stage=0", tmp_path) > 0.9
