"""The scaling law, the prices that go into it, and a lab's own trial in their place."""

from __future__ import annotations

import json
import math
from pathlib import Path

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.trial.prices import with_trial
from orchestrator.planning.worth import scaling_law
from orchestrator.planning.worth.prices import BEST, MEASURED, WORST
from orchestrator.planning.worth.reached_loss import reached_loss, token_factor, with_tokens

TRIAL = Path(__file__).parents[2] / "releases" / "trial"
SHIPPED = str(RUN_CONFIGS / "open_3b.yaml")


@pytest.mark.parametrize(
    ("parameters", "worth", "days", "useful_per_s", "alone_per_s", "gain"),
    [
        (8.03e9, 0.13, 69, 256e3 * 0.864 / 2.12, 36.1e3, 0.15),
        (8.03e9, 0.33, 69, 256e3 * 0.864 / 2.12, 36.1e3, 0.57),
        (2.92e9, 0.7, 21, 151e3 * 0.897 / 1.33, 41.6e3, 1.47),
    ],
)
def test_the_law_gives_the_gains_of_an_independent_calculation(
    parameters, worth, days, useful_per_s, alone_per_s, gain
):
    loss = scaling_law.loss(worth * parameters, days * 86400 * useful_per_s)
    alone_days = scaling_law.least_work(loss, parameters) / parameters / alone_per_s / 86400
    assert round(alone_days / days, 2) == gain


def test_tokens_repay_a_large_batch_but_not_every_lack_of_parameters():
    loss = scaling_law.loss(8e9, 503e9)
    tokens = scaling_law.tokens_for(loss, 8e9, batch=24.7e6)
    assert tokens == pytest.approx(2 * 503e9, rel=0.01), "the critical batch"
    assert scaling_law.loss(8e9, tokens, batch=24.7e6) == pytest.approx(loss)
    assert scaling_law.tokens_for(1.02 * loss, 4.3e9) == pytest.approx(503e9, rel=0.06)
    assert scaling_law.tokens_for(loss, 1.1e9) == math.inf


def test_thin_boundaries_cost_more_the_longer_a_run_is_and_exact_ones_nothing():
    config = load(SHIPPED, ["averaging.interval=1"])
    assert 1 < token_factor(with_tokens(config, 1e10), 8, 8) < token_factor(with_tokens(config, 1e12), 8, 8)
    assert token_factor(load(SHIPPED, ["averaging.interval=1", "codec.name=quantized"]), 8, 8) == 1


def test_worth_falls_with_each_boundary_and_with_fewer_bits_or_channels():
    configs = [load(SHIPPED, [f"codec.ratio={ratio}"]) for ratio in (4, 5, 6, 16, 128)]
    by_ratio = [MEASURED.worth(config, 4) for config in configs]
    by_stages = [MEASURED.worth(configs[0], stages) for stages in (1, 2, 4, 8)]
    for worths in (by_ratio, by_stages):
        assert worths == sorted(set(worths), reverse=True)
    for config in configs:
        assert reached_loss(config, 8, 8, BEST) < reached_loss(config, 8, 8) < reached_loss(config, 8, 8, WORST)


@pytest.mark.parametrize(
    ("replicas", "interval", "excess"),
    [(4, 16, 0.031), (16, 16, 0.075), (32, 16, 0.123), (32, 8, 0.089), (4, 32, 0.043), (32, 32, 0.199)],
)
def test_local_steps_cost_about_what_the_study_of_replicas_has_measured(replicas, interval, excess):
    config = load(None, ["optimizer.name=muon", f"averaging.interval={interval}"])
    measured = 2 ** math.log(1 + excess, 1.097)  # half the tokens have cost 9.7 % there
    assert MEASURED.local_steps_factor(config, replicas) == pytest.approx(measured, rel=0.12)


def trial_with(folder, **losses):
    stored = json.loads((TRIAL / "trial.json").read_text())
    for trained in stored["trainings"]:
        trained["loss"] = losses.get(trained["role"], trained["loss"])
    (folder / "trial.json").write_text(json.dumps(stored), encoding="utf-8-sig")
    return str(folder)


def test_a_trial_takes_the_place_of_our_prices(tmp_path):
    losses = {"plain": 2.5, "reseeded": 2.5, "last_stage": 2.6, "boundaries": 2.6, "half_tokens": 2.7, "rounds": 2.8}
    config = with_trial(load(SHIPPED, ["model.hidden_size=48", "train.seq_len=64"]), trial_with(tmp_path, **losses))
    assert [config.prices.worth(config, stages) for stages in (3, 8)] == pytest.approx([1 / 3, 1 / 8])
    assert config.prices.local_steps_factor(config, 2) == pytest.approx(2)


def test_an_earlier_trial_is_priced_by_the_rounds_that_it_has_trained(tmp_path):
    stored = json.loads((TRIAL / "trial.json").read_text())
    factors = []
    for recorded in ("64", "500"):
        stored["settings"]["averaging.interval"] = recorded
        (tmp_path / "trial.json").write_text(json.dumps(stored))
        config = with_trial(load(SHIPPED, ["averaging.interval=500"]), str(tmp_path))
        factors.append(config.prices.local_steps_factor(config, 9))
    assert factors[0] == factors[1] > 10


def test_a_stored_trial_of_a_subspace_prices_nothing(tmp_path):
    stored = json.loads((TRIAL / "trial.json").read_text())
    stored["settings"]["model.subspace"] = "72"
    (tmp_path / "trial.json").write_text(json.dumps(stored))
    with pytest.raises(ConfigError, match=r"has only tried model\.subspace"):
        with_trial(load(SHIPPED), str(tmp_path))


@pytest.mark.slow
def test_a_worse_trial_gives_a_worse_plan(tmp_path, capsys):
    file = tmp_path / "lab.yml"
    file.write_text("lab: {machines: [{count: 3, gpu: h100}]}\ncontributors: [{count: 8, gpu: h100}]")
    smaller = ["model.num_layers=12", "layout.layers_per_stage=[]", "codec.ratio=4", "train.num_microbatches=32"]

    def gain(trial):
        assert (
            main(["plan", "--config", SHIPPED, "--participants", str(file), "--trial", trial, "--json", *smaller]) == 0
        )
        return json.loads(capsys.readouterr().out)["outlook"]["gain"]

    assert gain(trial_with(tmp_path, boundaries=2.62, rounds=2.7)) < 0.7 * gain(str(TRIAL / "trial.json"))


@pytest.mark.parametrize(
    ("losses", "settings", "words"),
    [
        ({"last_stage": 2.53}, [], "too close"),
        ({"rounds": None}, [], "diverged"),
        ({"boundaries": None}, [], "diverged"),
        ({"plain": math.nan}, [], "is not the trial.json"),
        ({}, ["codec.ratio=16"], "has tried all channels, but this config has fewer channels"),
    ],
)
def test_a_trial_that_says_nothing_about_the_config_is_refused(tmp_path, losses, settings, words):
    with pytest.raises(ConfigError, match=words):
        with_trial(load(SHIPPED, settings), trial_with(tmp_path, **losses))


@pytest.mark.parametrize("content", [None, b"", b"[]", b"\xff", b'{"schema": "tessera.trial/1"}'])
def test_another_file_is_refused_with_a_sentence(tmp_path, content):
    if content is not None:
        (tmp_path / "trial.json").write_bytes(content)
    with pytest.raises(ConfigError, match=r"^--trial: .*trial\.json"):
        with_trial(load(None), str(tmp_path))
