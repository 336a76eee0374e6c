"""`tessera plan`: what it prints, and what it says that limits a run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from actors.open_run.shard_hooks import is_holder
from actors.shards.memory_fit import participant_memory
from orchestrator.cli.main import main
from orchestrator.config.loading import given_keys, load
from orchestrator.planning.layouts.forecasts import LayoutForecasts
from orchestrator.planning.layouts.stage_costs import StageCosts
from orchestrator.planning.limits import LimitKind, SpeedLimit, speed_limit
from orchestrator.planning.planner import make_plan
from orchestrator.planning.run_plan import configured_run, setting_changes
from orchestrator.planning.text.sentences import best_settings
from orchestrator.run.participants.specs import initial_specs
from sharding.plan.partition import partition

SMALL = [
    *("model.num_layers=6", "layout.stages=3", "layout.replicas=1", "layout.max_model_share=0.9"),
    *("train.num_microbatches=16", "train.microbatch_size=2", "train.seq_len=64", "emulate.tokens_per_s=1000"),
]


def limit(*settings: str) -> SpeedLimit:
    """What limits a run with these settings."""
    config = load(None, [*SMALL, *settings])
    participants, layout = configured_run(config, lambda count: 0.0)
    return speed_limit(LayoutForecasts(config, participants).forecast(layout))


def test_the_limit_is_the_slowest_device() -> None:
    found = limit("emulate.overrides=[{who: stage-1, tokens_per_s: 500}]")
    assert (found.kind, found.stage, found.participant) == (LimitKind.COMPUTE, 1, 1)


def test_the_limit_is_the_slowest_link() -> None:
    found = limit("emulate.down_mbps=9", "emulate.overrides=[{who: stage-2/0, up_mbps: 0.5}]")
    assert (found.kind, found.stage, found.uplink) == (LimitKind.LINK, 2, True)
    assert not limit("emulate.overrides=[{who: stage-1/0, down_mbps: 0.5}]").uplink


def test_the_limit_is_the_delay_of_messages() -> None:
    assert limit("emulate.delay_ms=500", "train.max_in_flight=1").kind is LimitKind.LATENCY


def test_the_limit_is_that_a_step_has_few_microbatches() -> None:
    assert limit("train.num_microbatches=1").kind is LimitKind.FILLING


def test_the_limit_is_averaging() -> None:
    found = limit("layout.replicas=2", "emulate.up_mbps=1")
    assert (found.kind, found.stage) == (LimitKind.AVERAGING, 2), "the stage with the head has the most parameters"


def speeds(*settings: str) -> dict[str, float]:
    """What other settings do to the speed of a run with these settings."""
    config = load(None, [*SMALL, "codec.name=quantized", *settings])
    participants, layout = configured_run(config, lambda count: 0.0)
    return {change.settings: change.speed for change in setting_changes(config, participants, layout)}


def test_fewer_bytes_help_slow_links_and_larger_steps_help_averaging() -> None:
    links, averaging = speeds("emulate.up_mbps=0.5"), speeds("layout.replicas=2", "emulate.up_mbps=2")
    assert links["codec.name=dense"] < 0.5 and links["codec.name=transform"] > 1.5 > links["train.num_microbatches=64"]
    assert averaging["train.num_microbatches=64"] > 1.5
    assert 0.9 < speeds()["codec.name=transform"] < 1, "with fast links, it only costs time"


def plan(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    """Run `tessera plan`."""
    assert main(["plan", *SMALL, *arguments]) == 0
    return capsys.readouterr().out


def test_a_plan_compares_layouts_and_says_how_to_use_the_best(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    text = plan(capsys, "layout.replicas=2", "emulate.up_mbps=1")
    assert "the config" in text and "best" in text
    assert "are the fastest" in text
    settings = next(line for line in text.splitlines() if line.startswith("layout.stages=")).split()
    load(None, [*SMALL, *settings])
    assert "stage 0  ░" in text


def test_a_plan_for_a_file_of_participants_as_json(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    people = tmp_path / "people.yaml"
    people.write_text("- {name: home, count: 5, tokens_per_s: 800, up_mbps: 10, memory_gib: 1}\n")
    found: dict[str, Any] = json.loads(plan(capsys, "--participants", str(people), "--tokens", "1e9", "--json"))
    best = found["best"]
    assert best["days"] == pytest.approx(1e9 / best["tokens_per_s"] / 86400, rel=1e-3)
    assert best["step_s"] <= 1.03 * min(layout["step_s"] for layout in found["layouts"])
    assert sum(best["layers_per_stage"]) == 6
    assert len(found["participants"]) == sum(best["replicas_per_stage"]) <= 5
    assert all(0 < one["computes"] <= 1 and one["gb_up_per_day"] > 0 for one in found["participants"])
    for one in found["participants"]:
        assert one["gb_up_per_day"] == pytest.approx(108 * one["uplink"], rel=1e-4), "10 Mbit/s are 108 GB a day"


def test_a_model_that_does_not_fit_is_refused_with_advice(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    people = tmp_path / "people.yaml"
    people.write_text("- {count: 4, tflops: 1, memory_gib: 0.001}\n")
    assert main(["plan", *SMALL, "--participants", str(people)]) == 2
    assert "tessera: No layout fits: with 4 stages or fewer, a stage is larger than" in capsys.readouterr().err
    people.write_text("- {tflops: 1}\n")
    assert main(["plan", *SMALL, "--participants", str(people)]) == 2
    assert "with layout.max_model_share=0.9, a run needs two participants or more" in capsys.readouterr().err


def test_transform_costs_only_the_stages_at_its_boundary_more_sums_and_fewer_bytes() -> None:
    """48 of 128 channels, and 2 x 257 predictions: each direction has 514 + 514 x 48 + 48 x 48 = 27,490 sums."""
    plain, mixed = (
        StageCosts(load(None, [*SMALL, "model.hidden_size=128", *more]))
        for more in ([], ["codec.overrides=[{who: boundary-1, name: transform}]"])
    )
    stages = partition(plain.model, 3)
    assert [mixed.gradient_bytes(one) - plain.gradient_bytes(one) for one in stages] == [0, 8 * 27_490, 8 * 27_490]
    assert [mixed.of(one).sent < plain.of(one).sent for one in stages] == [False, True, True]


@pytest.mark.parametrize(
    ("link", "codec"),
    [
        ("up_mbps: 20, round_trip_ms: 40", "quantized"),
        ("up_mbps: 10000, down_mbps: 10000, round_trip_ms: 0.2", "dense"),
    ],
)
def test_a_plan_has_the_codec_of_the_run_that_its_settings_start(link, codec, tmp_path) -> None:
    people = tmp_path / "people.yaml"
    people.write_text(f"- {{name: node, count: 3, tokens_per_s: 100, {link}}}\n")
    found = make_plan(load(None, SMALL), str(people), 0, SMALL, given_keys(None, SMALL))
    assert found.chosen.codec == load(None, [*SMALL, *best_settings(found).split()]).codec
    assert found.chosen.codec.name == codec


def test_the_plan_of_an_open_run_starts_only_the_founders(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    people = tmp_path / "people.yaml"
    people.write_text("- {name: home, count: 12, tokens_per_s: 100, up_mbps: 100}\n")
    found = json.loads(
        plan(capsys, "layout.reserved_stages=[-1]", "layout.holders=0", "--participants", str(people), "--json")
    )
    best = found["best"]
    [reserved] = found["founders"]["reserved"]
    assert (reserved["stage"], reserved["machines"]) == (best["stages"] - 1, best["replicas_per_stage"][-1])
    assert reserved["layers"].endswith("head")
    assert 0 < reserved["up_mbps"] < 100 * reserved["machines"]
    layout = load(None, [*SMALL, "layout.reserved_stages=[-1]", *found["settings"].split()]).layout
    needed = reserved["machines"] + best["stages"] - 1
    assert layout.stages * (layout.replicas - 1) < needed <= layout.stages * layout.replicas
    assert any(f"the founders need {needed} machines" in note for note in found["notes"])


def test_the_plan_counts_holders_with_the_memory_that_train_checks(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    people = tmp_path / "people.yaml"
    people.write_text("- {name: home, count: 12, tokens_per_s: 100, up_mbps: 100}\n")
    given = ["layout.reserved_stages=[-1]", "layout.holders=2", "model.vocab_size=512", f"checkpoint.url={tmp_path}"]
    found = json.loads(plan(capsys, *given, "--participants", str(people), "--json"))
    founders = found["founders"]
    assert founders["machines"] == founders["reserved"][0]["machines"]
    specs = initial_specs(load(None, [*SMALL, *given, *found["settings"].split()]))
    needed = [participant_memory(spec).machine.total / 2**30 for spec in specs if is_holder(spec)]
    assert (founders["holders"], founders["holder_memory_gib"]) == (len(needed), max(needed))
