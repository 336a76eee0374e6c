"""The schedule of evaluations, with small programs in place of the one that asks the stages."""

from __future__ import annotations

import sys
from dataclasses import replace

import pytest

from orchestrator.artifacts.seals.sealed_run import with_trustees
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.output.evaluations import read_figures
from orchestrator.inference.evaluation.scheduled import MAX_HOURS, Job, ScheduledEvaluations, evaluation_job
from tests.actors.steps.support.builders import commit_record
from tests.orchestrator.telemetry.runs import Clock, status

SCORES = """
import json
figure = {"task": json.loads(input())["tasks"][0], "metric": "acc", "size": "4 examples", "value": 0.5, "step": 12}
print(json.dumps({"figures": [figure], "first_commit": 10, "commit": 12}))
"""
HANGS = "input(); input()"


def schedule(folder, program, clock=None, first_commit=0):
    events = []
    command = (sys.executable, "-S", "-c", program)
    made = ScheduledEvaluations(
        Job("run", ["piqa"]), 10, first_commit, folder, events.append, command, clock or Clock()
    )
    return made, events


def look(evaluations, *commits):
    for commit in commits:
        evaluations.look(replace(status([], 0, 100), latest=commit_record(commit - 1)))


@pytest.mark.parametrize(
    ("program", "sentence"),
    [
        (SCORES, "evaluation after steps 10 to 12: piqa acc 0.5"),
        ("1 / 0", "the evaluation that began after step 10 has no result: its process has failed; see evaluation.log"),
    ],
)
def test_the_result_or_the_failure_is_reported(tmp_path, program, sentence):
    evaluations, events = schedule(tmp_path, program)
    look(evaluations, 1, 9, 10)
    evaluations._running.process.wait()
    look(evaluations, 12, 19)
    evaluations.close()
    assert [event.sentence for event in events] == [sentence]
    assert [one.step for one in read_figures(tmp_path)] == [12] * (program == SCORES)


def test_a_slow_one_is_reported_once_and_ended_at_last(tmp_path):
    clock = Clock()
    evaluations, events = schedule(tmp_path, HANGS, clock, first_commit=20)
    look(evaluations, 20, 32, 48, 64)
    assert [event.sentence[:62] for event in events] == [
        "evaluations are skipped while the one that began after step 32"
    ]
    clock.now += MAX_HOURS * 3600 + 1
    look(evaluations, 70)
    evaluations.close()
    ends = [(event.commit, event.reason) for event in events[1:]]
    assert ends == [(32, "it was ended after 12 hours"), (70, "the run has ended first")]


def test_settings_with_which_none_could_succeed_are_refused_at_the_start(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    config = load(None, [f"telemetry.eval_tasks=[{__file__}]", "model.vocab_size=256"])
    config = replace(config, checkpoint=replace(config.checkpoint, evaluated_every=0))  # as at one of several sites
    with pytest.raises(ConfigError, match=r"needs serve\.while_training=true"):
        evaluation_job(config)
    config = replace(config, serve=replace(config.serve, while_training=True))
    with pytest.raises(ConfigError, match=r"set checkpoint\.trustees"):
        evaluation_job(config)
    config = with_trustees(replace(config, checkpoint=replace(config.checkpoint, trustees=["owner"])), None)
    assert evaluation_job(config).trustees == tuple(config.checkpoint.trustees)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "another machine"))
    with pytest.raises(ConfigError, match="this machine has the keys of 0"):
        evaluation_job(config)
