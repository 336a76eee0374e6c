"""Runs with local steps: the routes that the reference follows, and advice about slow averaging."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from orchestrator.cli.main import main
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.run_configs import RUN_CONFIGS
from orchestrator.planning.averaging_advice import AveragingWatch, expected_slow_averaging
from orchestrator.run.reference.driver import _commit_record
from orchestrator.run.reference.routes import recorded_routes, regular_routes
from orchestrator.run.reference.training import ReferenceStep

SMALL = [
    *("model.hidden_size=8", "model.num_layers=2", "model.num_heads=2", "model.intermediate_size=8"),
    *("layout.stages=2", "layout.max_model_share=1", "train.steps=5", "train.seq_len=8", "train.num_microbatches=2"),
    *("train.microbatch_size=1", "train.validate_every=0", "telemetry.wandb=disabled", "codec.name=dense"),
]
LOCAL = [*SMALL, "averaging.interval=3", "averaging.growth=0"]


def write_journal(folder, *rounds, crossed=False):
    """Microbatch 0 is counted by a0 and b0, and 1 by a1 and b1, unless they cross."""
    counted = {"a0": [0], "a1": [1], "b0": [int(crossed)], "b1": [int(not crossed)]}
    stages = {"a0": 0, "a1": 0, "b0": 1, "b1": 1}
    lines = [
        {"step": step, "round": one, "counted": counted, "stages": stages} for one in rounds for step in range(*one)
    ]
    with (folder / "metrics.jsonl").open("a") as file:
        file.writelines(json.dumps(line) + "\n" for line in lines)


def losses(folder, name, *arguments):
    assert main(["reference", *arguments, f"telemetry.output={folder}", f"run_id={name}"]) == 0
    return [step["loss"] for step in json.loads((folder / f"{name}-reference/report.json").read_text())["steps"]]


@pytest.mark.slow
def test_the_reference_follows_a_record_or_else_regular_routes(tmp_path):
    regular = losses(tmp_path, "regular", *LOCAL)
    write_journal(tmp_path, (0, 3), (3, 5))
    assert losses(tmp_path, "same", *LOCAL, "--routes", str(tmp_path)) == regular
    write_journal(tmp_path, (3, 5), crossed=True)  # as after a rollback
    crossed = losses(tmp_path, "crossed", *LOCAL, "--routes", str(tmp_path))
    assert crossed[:3] == regular[:3] and crossed[4] != regular[4]


def test_the_reference_trains_a_bf16_model_with_adamw(tmp_path):
    exact = losses(tmp_path, "fp32", *SMALL)
    assert losses(tmp_path, "bf16", *SMALL, "model.dtype=bf16") == pytest.approx(exact, rel=0.01)


def test_regular_rounds_end_at_checkpoints_as_those_of_a_mesh():
    config = load(None, [*LOCAL, "train.steps=8", "checkpoint.interval=4"])
    assert [len(one.steps) for one in regular_routes(config)] == [2, 2, 2, 2]


@pytest.mark.parametrize(
    ("setting", "words"),
    [
        ("train.steps=6", "lacks step 5"),
        ("train.num_microbatches=4", "not of a run with layout.stages=2 and train.num_microbatches=4"),
        ("averaging.interval=1", "rounds of 3 steps"),
    ],
)
def test_the_record_of_another_run_is_refused(tmp_path, setting, words):
    with pytest.raises(ConfigError, match="must be the output folder"):
        recorded_routes(str(tmp_path), load(None, LOCAL))
    write_journal(tmp_path, (0, 3), (3, 5))
    with pytest.raises(ConfigError, match=words):
        recorded_routes(str(tmp_path), load(None, [*LOCAL, setting]))


def test_a_run_over_slow_links_is_told_at_its_start_which_settings_help():
    slow = ["emulate.up_mbps=2", "emulate.tokens_per_s=1200", "codec.name=transform"]
    advice = expected_slow_averaging(load(None, slow), local=True)
    assert advice.share > 0.2 and "averaging.interval=16 averaging.bits=4" in advice.sentence
    assert not expected_slow_averaging(load(None, [*slow, "averaging.interval=16", "averaging.bits=4"]), local=True)
    homes = load(None, ["model.preset=125m", "mesh.profile=wan", "ray.gpus_per_shard=1"])
    assert "with uplinks of 20 Mbit/s" in expected_slow_averaging(homes, local=False).sentence
    assert not expected_slow_averaging(homes, local=True)


def test_the_quickstart_is_too_short_for_that_advice():
    file = str(RUN_CONFIGS / "quickstart.yaml")
    assert not expected_slow_averaging(load(file, []), local=True)
    assert expected_slow_averaging(load(file, ["train.steps=1000"]), local=True)


@pytest.mark.parametrize(("work_s", "told"), [(7.9, 1), (8.1, 0)])
def test_a_run_says_once_that_averaging_takes_more_than_a_fifth_of_its_time(work_s, told):
    events = []
    watch = AveragingWatch(load(None, SMALL), events.append)
    record = _commit_record(ReferenceStep(0, 1.0, 1.0, 0.1, 16, 10.0, None))
    for _ in range(9):
        watch.commit(replace(record, work_seconds=work_s, averaging_bytes=1))
    assert [event.measured for event in events] == [True] * told
