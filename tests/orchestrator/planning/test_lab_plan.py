"""What a plan tells a lab that thinks of inviting strangers."""

from __future__ import annotations

import json
import random
import re
from dataclasses import replace

import pytest

from actors.open_run.home_fit import home_memory
from actors.open_run.shard_hooks import is_holder
from benchmarks.open.predicted import SHIPPED, mixed_crowd
from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.planning.improvements import improvements
from orchestrator.planning.lab_alone import lab_alone
from orchestrator.planning.lab_needs import contributor_needs
from orchestrator.planning.machines.participants_file import read_participants
from orchestrator.planning.outlook import gain_over_lab, lab_outlook
from orchestrator.planning.run_plan import plan_run
from orchestrator.planning.steps.connections import HomeConnection
from orchestrator.planning.text.sentences import best_settings, export_note
from orchestrator.planning.worth.reached_loss import reached_loss
from orchestrator.run.participants.specs import initial_specs
from sharding.plan.presets import parameter_count
from tests.effort import by_effort
from tests.orchestrator.planning.printed import load_all_settings, printed
from tests.orchestrator.planning.test_open_forecasts import HOME, OPEN, machines

pytestmark = pytest.mark.slow

KEPT = {"averaging.interval", "averaging.bits", "codec.ratio"}
ALL_CHANNELS = ("codec.ratio=4", "codec.rotate=true")
GAIN = re.compile(r"(\d\.\d\d) \((\d\.\d\d) to (\d\.\d\d)\) times as fast as the lab alone")
SPEED_FACTOR = re.compile(r"(\d\.\d\d) times (?:its|the lab's) tokens per second")
TOKEN_FACTOR = re.compile(r"needs (\d\.\d\d) times the tokens")
FILE = """\
lab:
  up_mbps: 500
  machines: [{count: 4, gpu: rtx-4090}]
contributors:
  - {name: home, count: 30, gpu: rtx-4090, up_mbps: 20, down_mbps: 200, round_trip_ms: 50}
"""


def plan(*settings, everybody=None, kept=KEPT, **changes):
    arguments = [*OPEN, *settings]
    given = {one.split("=")[0] for one in arguments}
    return plan_run(load(None, arguments), everybody or machines(**changes), 0, float, kept, given)


def test_the_first_lines_and_the_json_answer_the_lab(tmp_path, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "400")
    (tmp_path / "lab.yml").write_text(FILE)
    command = ["plan", *OPEN, "train.num_microbatches=64", "--participants", str(tmp_path / "lab.yml")]
    assert main(command) == 0
    out, progress = capsys.readouterr()
    assert "Planning the lab alone ..." in progress and "Planning the lab alone" not in out
    lines = [line for line in out.splitlines() if line]
    labels = ["Gain", "Open run", "Lab alone", "Loss penalty", "Range", "The lab needs", "A home needs", "Helps most"]
    assert lines[0].startswith("Contributors do not pay")
    assert [line[: len(label)] for line, label in zip(lines[2:], labels, strict=False)] == labels
    assert main([*command, "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    best = found["best"]
    outlook = found["outlook"]
    assert outlook["days"]["measured"] == pytest.approx(best["days"] / best["goodput"], rel=1e-4)
    assert outlook["gain_low"] < outlook["gain"] < outlook["gain_high"] and best["worth"] < 1
    assert best["days_to_loss"] == pytest.approx(best["days"] * best["token_factor"] / best["goodput"], rel=1e-4)
    assert outlook["gain"] == pytest.approx(outlook["alone"]["days"] / outlook["days"]["measured"], rel=1e-4)
    factors = outlook["factors"]
    assert factors["token_factor"] == pytest.approx(20_000 * 64 * 1024 / outlook["alone"]["tokens"], rel=1e-4)
    assert outlook["gain"] == pytest.approx(factors["speed_factor"] / factors["token_factor"], rel=1e-4)
    assert outlook["lab"]["machines"] == found["founders"]["machines"] <= 4
    assert found["export_needs_remote_code"] == (best["codec_ratio"] > 6)


def test_the_lab_alone_is_exact_and_as_fast_as_its_own_plan():
    found = plan("train.num_microbatches=64", cards=4)
    alone = lab_alone(found)
    config = load(None, [*OPEN, "train.num_microbatches=64", *alone.settings.split()])
    assert not (config.averaging.has_local_steps or config.layout.reserved_stages or config.codec.name == "transform")
    own = [replace(one, connection=one.lab.network, lab=None) for one in found.participants if one.lab]
    again = plan_run(config, own, 0, float, {"averaging.interval"}, ())
    assert alone.tokens_per_s == pytest.approx(again.best.tokens_per_s, rel=0.01)
    assert reached_loss(config, config.layout.stages, 1) == pytest.approx(found.loss(), rel=1e-5)
    assert alone.parameters < parameter_count(found.costs.model)


def test_the_lab_alone_is_not_held_to_a_huge_batch():
    found = plan("train.num_microbatches=4096", "train.steps=1000", cards=4)
    assert lab_alone(found).batch <= found.best.tokens / 4


def test_contributors_pay_from_the_uplink_that_the_plan_names():
    def outlook(mbps):
        home = replace(HOME, connection=HomeConnection.of_mbps(mbps, max(200, mbps), 25))
        settings = (*ALL_CHANNELS, "averaging.interval=8", "model.num_layers=120", "train.num_microbatches=1024")
        return lab_outlook(plan(*settings, cards=4, homes=24, home=home))

    slow = outlook(5)
    assert slow.gain < 1 and outlook(slow.paying_up_mbps / 2).gain < 1 < outlook(slow.paying_up_mbps).gain


def test_no_home_sends_more_than_its_limit(tmp_path):
    def sent(setting):
        path = tmp_path / "lab.yml"
        path.write_text(FILE.replace("up_mbps: 20,", f"up_mbps: 500, {setting}"))
        return contributor_needs(plan(everybody=read_participants(str(path), float))).gb_up_per_day

    assert 200 < sent("gb_per_day: 400,") <= 400 < sent("")


def test_what_helps_most_follows_from_what_limits_the_run():
    assert improvements(plan("train.steps=400000", cards=6, homes=400))[0].change.startswith("a deeper model")
    assert improvements(plan(cards=3, homes=60, up_mbps=5))[0].change == "twice the lab's bandwidth"


def test_a_home_is_told_the_memory_that_it_will_check():
    found = plan("consensus.check_share=0.02", "layout.replicas=2", cards=8, homes=40)
    settings = [*best_settings(found).split(), "layout.replicas=2"]
    config = load(None, [*OPEN, "consensus.check_share=0.02", *settings])
    on_cards = [
        home_memory(spec, spec.stage) for spec in initial_specs(config) if not (is_holder(spec) or spec.stage.head)
    ]
    needs = contributor_needs(found)
    assert needs.card_memory_gib * 2**30 == max(estimate.gpu.total for estimate in on_cards)
    assert needs.main_memory_gib * 2**30 == max(estimate.machine.total for estimate in on_cards)


def test_slow_homes_get_two_bits_and_the_highest_ratio_and_fast_ones_neither():
    def chosen(up_mbps):
        home = replace(HOME, connection=HomeConnection.of_mbps(up_mbps, 0, 1))
        everybody = [replace(one, lab=one.lab and replace(one.lab, internet=home.connection)) for one in machines()]
        config = plan("codec.ratio=64", everybody=[*everybody[:3], *[home] * 16], kept=()).chosen
        return config.averaging.bits, config.codec.ratio

    assert chosen(1) == (2, 128)
    bits, ratio = chosen(100_000)
    assert bits > 2 and ratio == 4


def test_only_narrow_boundaries_need_remote_code():
    assert "trust_remote_code" in next(export_note(plan()))
    assert not list(export_note(plan("codec.ratio=6")))


def test_a_lab_with_too_few_machines_for_the_stages_is_told_so():
    with pytest.raises(ConfigError, match="one of the lab's machines in each stage, and the lab has 1"):
        plan(cards=1)


def test_an_open_run_without_a_lab_counts_churn_and_says_what_a_lab_would_add():
    found = plan(everybody=[HOME] * 12)
    assert found.best.goodput < 1 and lab_outlook(found) is None
    assert "With a section `lab`" in printed(found)


def drawn(seed):
    rng = random.Random(seed)
    arguments = [f"train.num_microbatches={rng.choice([16, 96, 3000])}", f"layout.holders={rng.choice([0, 2])}"]
    arguments += [f"model.preset={rng.choice(['small-6m', '350m'])}", f"train.steps={rng.choice([200, 50_000])}"]
    rare = ["averaging.flowing=false", "layout.reserved_stages=[0,-1]", "consensus.liars=1", "public.min_up_mbps=5"]
    rare += ["layout.layers_per_stage=[2,2,2,2]"] * ("model.preset=small-6m" in arguments)
    arguments += [one for one in rare if rng.random() < 0.35]
    links = [HomeConnection.of_mbps(rng.choice([5, 20, 500]), 200, 25) for _ in range(2)]
    kinds = [replace(HOME, flops=rng.choice([20e12, 150e12]), connection=link) for link in links]
    lab = machines(rng.choice([4, 6, 13]), 0, rng.choice([50, 1000]))
    return arguments, [*lab, *rng.choices(kinds, k=rng.choice([0, 3, 40, 300]))]


@pytest.mark.parametrize("seed", by_effort(quick=range(1), usual=range(1), long=range(60)))
def test_train_accepts_every_setting_that_the_plan_of_a_lab_prints(seed):
    arguments, everybody = drawn(seed)
    found = plan(*arguments, everybody=everybody, kept=())
    assert len(load_all_settings(found, [*OPEN, *arguments])) >= 4
    layout = load(None, [*OPEN, *arguments, *best_settings(found).split()]).layout
    assert layout.stages * layout.replicas <= sum(one.lab is not None for one in everybody)


def test_the_shipped_plan_fits_its_lab_and_all_its_settings_start():
    found = mixed_crowd()
    assert any(one.effect == "fewer updates for the same tokens" for one in found.changes)
    assert len(load_all_settings(found, [], SHIPPED)) >= 8
    assert load(SHIPPED, best_settings(found).split()) == load(SHIPPED), "its days are those of the config"
    assert found.configured is not None, "the lab has the founders that the config starts"
    assert found.configured.tokens_per_s == pytest.approx(found.best.tokens_per_s), "its door seats the best homes"

    gain = gain_over_lab(found, lab_alone(found))
    for page in ("README.md", "docs/performance.md"):
        text = " ".join((ROOT / page).read_text().replace("*", "").split())
        (written,) = set(GAIN.findall(text))
        wanted = (gain.figure, gain.low, gain.high)
        assert tuple(map(float, written)) == pytest.approx(wanted, abs=0.011), f"{page} should say {gain}"
        for pattern, factor in ((SPEED_FACTOR, gain.speed_factor), (TOKEN_FACTOR, gain.token_factor)):
            assert float(pattern.search(text)[1]) == pytest.approx(factor, abs=0.021), f"{page} should say {gain!r}"
