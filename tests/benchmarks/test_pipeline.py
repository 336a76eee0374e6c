"""`scripts/bench pipeline`: trainings that take turns, and peers that train the same model."""

from __future__ import annotations

import json

import pytest

from benchmarks.__main__ import main
from benchmarks.pipeline.turns import Contender, running_seconds


def test_only_the_time_within_turns_counts():
    assert running_seconds([(0, 2), (6, 8), (12, 14), (18, 20)], 1.5, 13) == 0.5 + 2 + 1


@pytest.mark.connected
def test_a_contender_that_fails_ends_the_benchmark_with_its_output(tmp_path):
    with Contender([["-c", "raise SystemExit('no memory')"]], tmp_path / "peer") as contender:
        pass
    with pytest.raises(SystemExit, match="peer failed after 0 steps:\nno memory"):
        contender.steps()


@pytest.mark.slow
@pytest.mark.connected
@pytest.mark.timeout(900)
def test_all_contenders_have_the_losses_of_the_mesh(tmp_path):
    others = ["torch_pipelining", "torch_transformers", "reference"]
    small = ["train.num_microbatches=4", "optimizer.warmup_steps=0", "train.steps=8"]
    assert not main(["pipeline", *small, "--json", str(tmp_path / "figures.json"), "--only", *others])
    figures = json.loads((tmp_path / "figures.json").read_text())["figures"]
    assert all(figures[f"loss_difference_{name}"] < 1e-4 and figures[f"pipeline_vs_{name}"] > 0 for name in others)
