"""The real protocol says what the traces say, and a mistake in it changes one."""

from pathlib import Path

import pytest

from actors.steps.consensus.committed_view import CommittedView
from actors.steps.consensus.paxos import PaxosInstance
from actors.steps.member.plan_follower import PlanFollower
from actors.steps.pipeline.counted_microbatches import CountedMicrobatches
from actors.steps.rounds.exact_planner import Planner
from actors.steps.shared.effects import ApplyUpdate
from tests.actors.steps.traces.player import play

FOLDER = Path(__file__).parent
TRACES = sorted(FOLDER.glob("*.txt"))
MAX_LINES = 120
HINT = "If the change is intended: scripts/test tests/actors/steps/traces --rewrite. Then read the comments again."


@pytest.mark.parametrize("path", TRACES, ids=lambda path: path.stem)
def test_the_protocol_does_what_the_trace_shows(path, request):
    found = play(path.read_text())
    if request.config.getoption("rewrite", False):
        path.write_text(found)
    assert "VIOLATION" not in found
    assert found == path.read_text(), HINT
    assert len(found.splitlines()) < MAX_LINES, "hide what this trace is not about"


def test_the_readme_lists_every_trace():
    readme = (FOLDER / "README.md").read_text()
    assert [path.name for path in TRACES if f"({path.name})" not in readme] == []


def half_is_a_quorum(patch):
    right = CommittedView.quorum.func
    patch.setattr(CommittedView, "quorum", property(lambda view: view.voters // 2 if view.number else right(view)))


def a_second_replica_counts_a_repeat(patch):
    right = Planner._holders

    def holders(self, key):
        first, holder = right(self, key)
        others = [one.peer_id for one in self._context.view.replicas(1) if one.peer_id != holder]
        return first, holder and others[0]

    patch.setattr(Planner, "_holders", holders)
    patch.setattr(CountedMicrobatches, "to_reset", lambda self, lateness: set())


def lost_work_is_not_repeated(patch):
    right = CountedMicrobatches.missing

    def missing(self, indices):
        return [index for index in right(self, indices) if index not in self.ever_counted]

    patch.setattr(CountedMicrobatches, "missing", missing)


def a_new_leader_ignores_accepted_proposals(patch):
    patch.setattr(PaxosInstance, "_highest", lambda self: None)


def an_average_is_applied_before_the_decision(patch):
    right = PlanFollower.send_prepared

    def send_prepared(self, *given):
        self._context.out.append(ApplyUpdate(self._context.step, self._averaging.completed.average, 1.0))
        right(self, *given)

    patch.setattr(PlanFollower, "send_prepared", send_prepared)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "name"),
    [
        (half_is_a_quorum, "05_partition"),
        (a_second_replica_counts_a_repeat, "03_lost_leader"),
        (lost_work_is_not_repeated, "02_dead_hop"),
        (a_new_leader_ignores_accepted_proposals, "04_half_decided_step"),
        (an_average_is_applied_before_the_decision, "01_plain_step"),
    ],
)
def test_a_planted_mistake_changes_a_trace(plant, name, monkeypatch):
    trace = (FOLDER / f"{name}.txt").read_text()
    plant(monkeypatch)
    assert play(trace) != trace
