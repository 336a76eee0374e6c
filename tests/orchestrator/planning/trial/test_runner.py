"""`tessera trial` with a shipped config, cut to a few steps."""

from __future__ import annotations

import io
import json
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from unittest.mock import patch
from xml.etree import ElementTree

import pytest
import torch

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.environment.output.console import PlainConsole
from orchestrator.planning.trial import runner as command
from orchestrator.planning.trial import training, tuning
from orchestrator.planning.trial.arms import Arm, Role
from orchestrator.planning.trial.candidates import Candidate
from orchestrator.planning.trial.scale import scale_of
from sharding.config import OptimizerConfig
from sharding.optimizers.builder import build_whole_optimizer
from tessera.own_parts import with_parts
from tests.orchestrator.planning.trial.configs import CONFIG, DATA, rounds_config
from tests.sharding.gpu.processes import on_gpus

pytestmark = pytest.mark.slow


def trial(folder, *settings, others=()):
    common = [*DATA, "averaging.interval=2", "averaging.growth=0", f"data.cache={folder}/cache", *settings]
    candidates = [Candidate(with_parts(load(CONFIG, [*common, *own])), own) for own in others]
    options = command.TrialOptions(1e9, replicas=2, with_frozen=True)
    with few_steps():
        return command.run_trial(
            with_parts(load(CONFIG, common)), options, folder, PlainConsole(file=io.StringIO()), candidates
        )


@contextmanager
def few_steps(rates=1):
    with (
        patch.object(command, "scale_of", lambda *given: replace(scale_of(*given), steps=6, rows=4, seq_len=16)),
        patch.object(command, "WIDTHS", (32,)),
        patch.object(training, "WRITTEN_TOKENS", 2),
        patch.object(training, "HELD_OUT_ROWS", 16),
        patch.object(tuning, "MOST_RATES", rates),
    ):
        yield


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
    for _ in range(3):  # the boundaries, and the rounds at two rates
        with pytest.raises(KeyboardInterrupt):
            trial(tmp_path)
    assert trial(tmp_path) == expected
    searched = sum(tried.steps for row in expected.compared for tried in row.searched)
    others = len(expected.trainings) - 3  # the searches have the control, its half and the rounds
    assert len(steps) == len(set(steps)) == searched + 6 * others
    assert json.loads((tmp_path / "trial.json").read_text())["sentence"] == expected.sentence
    assert not list(tmp_path.glob("work/*.pt"))


def test_a_damaged_state_repeats_its_training(tmp_path, monkeypatch):
    arm = Arm(Role.ROUNDS, "rounds", rounds_config(tmp_path, "averaging.interval=1000", "averaging.growth=1"))
    monkeypatch.setattr(training, "SAVE_S", 0)
    state_file = tmp_path / "state.pt"
    with few_steps():
        expected = training.train_arm(arm, "cpu", state_file, lambda done: None)
        whole = state_file.read_bytes()
        middle = len(whole) // 2
        for damaged in (b"", whole[:middle], whole[:middle] + bytes(4096) + whole[middle + 4096 :]):
            state_file.write_bytes(damaged)
            steps = []
            assert training.train_arm(arm, "cpu", state_file, steps.append) == expected
            assert steps == [1, 2, 3, 4, 5, 6]


def test_dense_boundaries_cost_nothing_and_another_codec_reuses_the_plain_models(tmp_path):
    dense = trial(tmp_path, "codec.name=dense")
    assert dense.of(Role.BOUNDARIES).loss == pytest.approx(dense.of(Role.PLAIN).loss, abs=1e-6)
    assert dense.of(Role.FROZEN).loss > dense.of(Role.PLAIN).loss
    next(tmp_path.glob("work/narrower-*.json")).write_text("{")
    with patch.object(command, "train_arm", wraps=training.train_arm) as trained:
        narrow = trial(tmp_path, "codec.ratio=16", "averaging.flowing=false")
    roles = [call.args[0].role for call in trained.call_args_list]
    assert roles == [Role.NARROWER, Role.BOUNDARIES, *[Role.ROUNDS] * 3]
    assert narrow.of(Role.BOUNDARIES).loss != dense.of(Role.BOUNDARIES).loss


def test_the_command_compares_candidates_and_one_exact_replica_learns_like_the_control(tmp_path, capsys):
    run = ["codec.name=dense", "averaging.interval=1", "averaging.bits=32", f"data.cache={tmp_path}/cache"]
    plain_mean = "averaging.interval=500 averaging.flowing=false averaging.outer_momentum=0"
    options = ["--replicas", "1", "--width", "32", "--out", str(tmp_path), "--candidate", plain_mean]
    with few_steps(rates=2):
        assert main(["trial", "--config", CONFIG, *DATA, *run, *options, "optimizer.max_grad_norm=1.0"]) == 0
    printed = capsys.readouterr().out
    _, exact, rounds = json.loads((tmp_path / "trial.json").read_text())["compared"]
    assert exact["token_factor"]["value"] == pytest.approx(1, abs=0.001)
    assert rounds["token_factor"]["value"] == pytest.approx(1, abs=0.05)
    assert rounds["settings"]["averaging.interval"] == "2"
    assert "rounds of 2 steps were trained in place of 500" in printed
    assert "one replica in place of 9" in printed
    assert "edge of the search" in printed
    assert "averaging.interval=500" in "".join(ElementTree.parse(tmp_path / "trial.svg").getroot().itertext())


def test_custom_methods_are_tried_and_continue_after_an_interruption(tmp_path, examples, monkeypatch):
    others = [
        ["codec.name=topk", "averaging.outer_optimizer=outer_adam"],
        ["codec.name=projection", "optimizer.name=muon"],
    ]
    results = trial(tmp_path, "optimizer.name=soap", "codec.name=dense", others=others)
    assert all(row.whole.loss for row in results.compared)
    assert all(row.bytes_per_token < 0.5 * results.compared[1].bytes_per_token for row in results.compared[2:])
    monkeypatch.setattr(training, "SAVE_S", 0)
    config = rounds_config(
        tmp_path, "codec.name=projection", "optimizer.name=soap", "averaging.outer_optimizer=outer_adam"
    )

    def interrupt(done):
        if done == 4:
            raise KeyboardInterrupt

    for role in (Role.BOUNDARIES, Role.ROUNDS):
        train = partial(training.train_arm, Arm(role, role, config), "cpu")
        steps = []
        with few_steps():
            with pytest.raises(KeyboardInterrupt):
                train(tmp_path / f"{role}.pt", interrupt)
            assert train(tmp_path / f"{role}.pt", steps.append) == train(tmp_path / f"whole-{role}.pt", steps.append)
        assert steps[:3] == [4, 5, 6]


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
        (["--out", "s3://bucket/trial"], "is a URL"),
        (["--candidate", "optimizer.lr=0.1"], "searches for the rate"),
        (["--candidate", "codec.ratio=6", "train.seq_len=8"], "before the first --candidate"),
    ],
)
def test_what_cannot_be_tried_is_refused_with_a_sentence(tmp_path, capsys, arguments, words):
    assert main(["trial", "--config", CONFIG, "--out", str(tmp_path), *DATA, *arguments]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert words in line


def test_a_tiny_text_is_told_how_much_a_trial_needs(tmp_path, capsys):
    (tmp_path / "text.txt").write_text("A few words. " * 80)
    settings = [f"data.source={tmp_path}/text.txt", f"data.cache={tmp_path}/cache"]
    assert main(["trial", "--config", CONFIG, "--out", str(tmp_path), *settings]) == 2
    printed = capsys.readouterr()
    assert "needs 1.61 MB of text" in printed.err and "seq_len" not in printed.err
    assert "all of it is tokenised and cached, which --minutes does not count" in printed.out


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
