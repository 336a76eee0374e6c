"""A trace of machines that appear and disappear, replayed in virtual time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from orchestrator.config.scenarios.trace import TraceLine
from tests.worlds.elastic.trace_replay import Replay, TraceSetting, trace_world


@pytest.mark.slow
def test_training_continues_through_a_trace_without_stalls() -> None:
    """Six machines begin, four join, three disappear."""
    lines = [TraceLine(0.0, True, f"node{number}") for number in range(6)]
    lines += [TraceLine(100.0 + 40 * number, True, f"late{number}") for number in range(4)]
    lines += [TraceLine(400.0, False, "node0"), TraceLine(600.0, False, "late1"), TraceLine(601.0, False, "node4")]
    lines.append(TraceLine(900.0, True, "last"))
    setting = TraceSetting(stages=2, microbatches=32, compute_s=1.0, load_s=10.0, max_share=0.5)
    result = Replay(lines, setting).run()
    assert result.outcome == ""
    assert result.stalls == 0
    assert result.empty_s == 0.0
    assert result.commits > 30
    assert 0.6 < result.goodput <= 1.05
    assert 0.3 < result.utilisation < 1.0
    assert 6 < result.mean_machines < 10


@pytest.mark.slow
def test_an_unattended_run_survives_losses_of_its_quorum_and_of_stages() -> None:
    """A stage goes with most voters. More go during the removal, and then all but one; their names return later."""
    setting = TraceSetting(stages=2, microbatches=4, compute_s=12.0, load_s=10.0, max_share=1.0, unattended=True)
    setting = replace(setting, checkpoint_interval=3)
    stages = [member.stage for member in trace_world(setting, 12).members]
    order = [f"node{number}" for number in sorted(range(12), key=stages.__getitem__)]
    lines = [TraceLine(0.0, True, f"node{number}") for number in range(12)]
    for second, add, names in ((250, False, order[:8]), (700, False, order[9:]), (1000, True, order[:3])):
        lines += [TraceLine(second, add, name) for name in names]
    lines.append(TraceLine(1300.0, True, "last"))
    replay = Replay(lines, setting)
    result = replay.run()
    assert (result.outcome, result.removals, result.rollbacks, result.long_stalls) == ("", 2, 2, 0)
    assert result.moves >= 2, "no newcomer comes for the first lost stage, so it gets half of the four that are left"
    assert 0 < result.repeated_steps <= 6 and result.too_few_s == 300
    assert max(replay.world.commit_times.values()) > 1200


def test_a_stage_that_is_lost_before_the_first_checkpoint_begins_again_with_a_newcomer():
    setting = TraceSetting(stages=2, microbatches=4, compute_s=12.0, load_s=10.0, max_share=0.5, unattended=True)
    stages = [member.stage for member in trace_world(setting, 4).members]
    lines = [TraceLine(0.0, True, f"node{number}") for number in range(4)]
    lines += [TraceLine(150.0, False, f"node{number}") for number in range(4) if stages[number]]
    replay = Replay([*lines, TraceLine(400.0, True, "new"), TraceLine(800.0, True, "last")], setting)
    result = replay.run()
    ((step, commit),) = replay.world.invariants.rollbacks
    assert result.outcome == "" and 0 == commit < step < setting.checkpoint_interval
    assert max(replay.world.commit_times.values()) > 700
