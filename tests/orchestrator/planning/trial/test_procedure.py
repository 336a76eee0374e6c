"""The search, the comparison and the progress of a trial, with a formula in place of its trainings."""

from __future__ import annotations

import io
import json
import math
from xml.etree import ElementTree

import pytest

from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.console import PlainConsole
from orchestrator.planning.trial.arms import Role, arms_of, tried_settings
from orchestrator.planning.trial.candidates import Candidate, bytes_per_token, candidate_settings
from orchestrator.planning.trial.comparison import comparison_plot, comparison_table
from orchestrator.planning.trial.prices import with_trial
from orchestrator.planning.trial.procedure import conduct, planned_arms
from orchestrator.planning.trial.progress import TrialProgress
from orchestrator.planning.trial.results import Trained, read_results
from orchestrator.planning.trial.scale import scale_of, size_of
from orchestrator.planning.trial.tuning import MOST_RATES, tune, with_optimizer_settings
from orchestrator.planning.worth.reached_loss import unpriced_settings
from tessera.own_parts import with_parts
from tests.orchestrator.planning.trial.configs import CONFIG

pytestmark = pytest.mark.slow


def candidate(*settings):
    return Candidate(with_parts(load(CONFIG, settings)), settings)


def formula(arm):
    """Twice the tokens gain 0.1. Rounds of 8 steps need twice the tokens, and a quarter of the rate."""
    config = arm.config
    loss = 5 - 0.1 * math.log2(config.train.steps * size_of(config.model) ** 0.5)
    best_rate = 0.3 / math.sqrt(config.model.hidden_size)
    if arm.role is Role.ROUNDS:
        loss += 0.1 * config.averaging.interval / 8
        best_rate /= 4
    elif config.optimizer.muon_momentum != 0.95:
        loss += 0.05
    loss += 0.05 * bool(config.codec.custom_name)
    loss += 0.03 * math.log2(config.optimizer.lr / best_rate) ** 2
    return Trained(arm.role, arm.label, size_of(config.model), loss, "")


def compared(*others, train=formula):
    own = candidate()
    return conduct([own, *others], scale_of(own.config, 48), train)


def test_the_control_and_each_candidate_are_judged_at_their_own_best_settings(tmp_path):
    results = compared(
        candidate("averaging.interval=16"),
        candidate("averaging.interval=1"),
        candidate("averaging.interval=1", "optimizer.muon_momentum=0.5"),
    )
    factors = [results.token_factor(row.whole) for row in results.compared]
    assert [factor.value for factor in factors] == pytest.approx([1, 2, 4, 1, 2**0.5])
    assert all(factor.low < factor.value < factor.high for factor in factors)
    assert results.compared[0].optimizer["lr"] == pytest.approx(4 * results.compared[1].optimizer["lr"])
    assert not any(row.is_at_edge for row in results.compared)
    assert results.sentence.startswith("With 9 replicas and rounds of 8 steps, these settings need 2.00 (")
    assert results.rounds_factor == pytest.approx(2)
    (tmp_path / "trial.json").write_text(json.dumps(results.as_json()))
    assert json.dumps(read_results(str(tmp_path)).as_json()) == json.dumps(results.as_json())


def test_a_plan_takes_the_prices_of_the_candidate_that_it_plans(tmp_path, examples):
    longer = candidate("averaging.interval=16")
    custom = candidate("codec.name=topk", "optimizer.name=soap", "averaging.outer_optimizer=outer_adam")
    (tmp_path / "trial.json").write_text(json.dumps(compared(longer, custom).as_json()))
    for planned, factor in ((candidate(), 2), (longer, 4), (custom, 2)):
        config = with_trial(planned.config, str(tmp_path))
        assert config.prices.local_steps_factor(config, 9) == pytest.approx(factor)
        assert not unpriced_settings(config, 8)
    assert len(unpriced_settings(custom.config, 8)) == 3
    assert config.prices.worth(config, 8) < config.prices.worth(config, 3) < 0.6
    for settings in (["codec.name=topk"], [*custom.settings, "optimizer.options={sides: 2, every: 7}"]):
        with pytest.raises(ConfigError, match=r"no candidate that uses codec\.name=topk"):
            with_trial(candidate(*settings).config, str(tmp_path))


def test_a_rate_that_suits_only_the_short_search_is_not_kept():
    def train(arm):
        is_short = arm.config.train.steps < 500
        return formula(with_optimizer_settings(arm, {"lr": arm.config.optimizer.lr / 2}) if is_short else arm)

    assert [row.whole for row in compared(train=train).compared] == [row.whole for row in compared().compared]


@pytest.mark.parametrize(("loss_at", "direction"), [(lambda lr: -lr, 1), (lambda lr: lr, -1), (lambda lr: None, -1)])
def test_a_search_that_ends_at_its_edge_says_so(loss_at, direction):
    config = load(CONFIG)
    arm = arms_of(config, scale_of(config, 32))[0]
    found = tune(arm, lambda short: Trained(short.role, "", 1, loss_at(short.config.optimizer.lr), ""))
    assert found.is_at_edge and len(found.searched) == MOST_RATES
    assert direction * math.log2(found.searched[-1].optimizer["lr"] / arm.config.optimizer.lr) >= MOST_RATES - 2


@pytest.mark.parametrize("diverging", [{Role.ROUNDS}, {Role.HALF_TOKENS}, set(Role)])
def test_what_has_diverged_gets_no_factor(diverging):
    results = compared(
        train=lambda arm: Trained(arm.role, arm.label, 1, None, "") if arm.role in diverging else formula(arm)
    )
    assert json.loads(json.dumps(results.as_json(), allow_nan=False))["token_factor"] is None
    assert list(comparison_table(results).columns[-2].cells)[-1] == "not judged"
    assert "these settings: not judged" in "".join(ElementTree.fromstring(comparison_plot(results)).itertext())


@pytest.mark.parametrize("growth", [0, 0.0625])
@pytest.mark.parametrize("interval", [8, 16, 64, 500, 1000])
def test_the_recorded_interval_is_that_of_most_steps(interval, growth):
    config = load(CONFIG, [f"averaging.interval={interval}", f"averaging.growth={growth}"])
    arms = arms_of(config, scale_of(config, 32))
    recorded = int(tried_settings(arms)["averaging.interval"])
    lengths = [len(steps) for steps in arms[-1].config.rounds.starting_at(0)]
    assert max(lengths) == recorded and lengths.count(recorded) * recorded >= 0.45 * sum(lengths)
    assert recorded == interval or interval > 16


@pytest.mark.parametrize(
    ("settings", "replicas"),
    [([], 9), (["public.max_contributors=0"], 8), (["public.max_contributors=1000"], 64)],
)
def test_an_open_run_is_tried_with_its_contributors(settings, replicas):
    assert scale_of(load(CONFIG, settings), 32).replicas == replicas


def test_a_closed_run_is_tried_with_its_own_replicas():
    assert [scale_of(load(None, [f"layout.replicas={count}"]), 32).replicas for count in (1, 5)] == [1, 5]


def test_bytes_are_those_of_all_boundaries_and_of_the_averages():
    config = load(CONFIG)
    boundaries = 7 * 1536 * 2 * 4 / 8
    averages = 2 * 8 * 3.04e9 * 4 / 8 / (8 * 512 * 4096)
    assert bytes_per_token(config, 1) == pytest.approx(boundaries, rel=0.01)
    assert bytes_per_token(config, 9) - boundaries == pytest.approx(averages, rel=0.1), "blocks also have scales"


def test_settings_may_be_quoted_together_and_keep_their_spaces():
    words = ["codec.name=topk codec.options={share: 0.1, seed: 2}", "averaging.bits=2"]
    assert candidate_settings(words) == ["codec.name=topk", "codec.options={share: 0.1, seed: 2}", "averaging.bits=2"]


def test_a_log_gets_a_line_every_minute_with_the_time_that_is_left():
    own = candidate()
    plain = planned_arms([own], scale_of(own.config, 32))[0]
    steps = plain.config.train.steps
    log = io.StringIO()
    now = 0.0
    progress = TrialProgress([plain], PlainConsole(file=log), lambda: now)
    with progress.training(plain) as show:
        for done in range(steps - 599, steps + 1):  # it continues, with a step a second
            now += 1
            show(done)
    lines = log.getvalue().splitlines()
    assert len(lines) == 10
    assert f"step {steps - 300} of {steps}. About 5 min" in lines[4]
