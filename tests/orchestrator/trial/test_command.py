"""`tessera trial` with a shipped config, cut to a few steps."""

from __future__ import annotations

import io
import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
from rich.console import Console

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.installation.run_configs import RUN_CONFIGS
from orchestrator.trial import command, training
from orchestrator.trial.arms import Role
from orchestrator.trial.scale import scale_of
from sharding.config import OptimizerConfig
from sharding.optimizers.builder import build_whole_optimizer
from tests.sharding.gpu.processes import on_gpus

pytestmark = pytest.mark.slow
CONFIG = str(RUN_CONFIGS / "open_3b.yaml")
TEXT = Path(__file__).parents[2] / "releases" / "54b2d36e" / "corpus.txt"
DATA = [f"data.source={TEXT}"]


def trial(folder, *settings):
    config = load(
        CONFIG, [*DATA, "averaging.interval=2", "averaging.growth=0", f"data.cache={folder}/cache", *settings]
    )
    with (
        patch.object(command, "scale_of", lambda *given: replace(scale_of(*given), steps=6, rows=4)),
        patch.object(command, "WIDTHS", (32,)),
        patch.object(training, "WRITTEN_TOKENS", 2),
    ):
        return command.run_trial(
            config, command.TrialOptions(1e9, with_frozen=True), folder, Console(file=io.StringIO())
        )


def test_an_interrupted_trial_repeats_no_step_and_gives_the_same_results(tmp_path, monkeypatch):
    expected = trial(tmp_path / "whole")
    steps = []

    def interrupted(arm, device, state_file, show):
        def on_progress(done):
            steps.append((arm.label, done))
            if done == 4 and arm.role in (Role.BOUNDARIES, Role.ROUNDS):
                raise KeyboardInterrupt

        return training.train_arm(arm, device, state_file, on_progress)

    monkeypatch.setattr(training, "SAVE_S", 0)
    monkeypatch.setattr(command, "train_arm", interrupted)
    for _ in range(2):
        with pytest.raises(KeyboardInterrupt):
            trial(tmp_path)
    assert trial(tmp_path) == expected
    assert len(steps) == len(set(steps)) == 6 * len(expected.trainings) - 3, "one has half the steps"
    assert json.loads((tmp_path / "trial.json").read_text())["sentence"] == expected.sentence
    assert not list(tmp_path.glob("work/*.pt"))


def test_dense_boundaries_cost_nothing_and_another_codec_reuses_the_plain_models(tmp_path):
    dense = trial(tmp_path, "codec.name=dense")
    assert dense.of(Role.BOUNDARIES).loss == pytest.approx(dense.of(Role.PLAIN).loss, abs=1e-6)
    assert dense.of(Role.FROZEN).loss > dense.of(Role.PLAIN).loss
    next(tmp_path.glob("work/narrower-*.json")).write_text("{")
    with patch.object(command, "train_arm", wraps=training.train_arm) as trained:
        narrow = trial(tmp_path, "codec.ratio=16", "averaging.flowing=false")
    assert [call.args[0].role for call in trained.call_args_list] == [Role.NARROWER, Role.BOUNDARIES, Role.ROUNDS]
    assert narrow.of(Role.BOUNDARIES).loss != dense.of(Role.BOUNDARIES).loss


def on_card(gpu, rank, rendezvous, folder):
    return trial(folder, "local.device=cuda"), torch.cuda.max_memory_allocated()


def test_the_mock_gpu_gives_the_losses_of_the_processor(tmp_path):
    ((results, peak),) = on_gpus(on_card, tmp_path / "card")
    expected = [trained.loss for trained in trial(tmp_path, "local.device=cpu").trainings]
    assert peak and [trained.loss for trained in results.trainings] == pytest.approx(expected, rel=0.01)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--width", "50"], "one of 32, 48"),
        (["--stages", "1"], "from 2"),
        (["--replicas", "1000"], "at most 64"),
        (["codec.overrides=[{who: boundary-0, ratio: 8}]"], "one codec at a time"),
        ([], "MB of text"),
    ],
)
def test_what_cannot_be_tried_is_refused_with_a_sentence(tmp_path, capsys, arguments, words):
    assert main(["trial", "--config", CONFIG, "--out", str(tmp_path), *DATA, *arguments]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line


def test_the_trials_muon_takes_the_steps_of_a_runs():
    def trained(reproducible):
        torch.manual_seed(0)
        shapes = {"layers.0.up": (24, 8), "layers.1.up": (24, 8), "layers.1.down": (8, 24), "head": (5, 8)}
        parameters = {name: torch.nn.Parameter(torch.zeros(shape)) for name, shape in shapes.items()}
        optimizer = build_whole_optimizer(parameters, OptimizerConfig(name="muon", lr=1.0), reproducible=reproducible)
        for _ in range(3):
            for parameter in parameters.values():
                parameter.grad = torch.randn_like(parameter)
            optimizer.step()
        return parameters

    torch.testing.assert_close(trained(False), trained(True), atol=1e-4, rtol=0)
