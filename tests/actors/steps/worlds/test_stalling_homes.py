"""No contributor can hold up a flowing round for ever, or change it after its work is settled."""

from __future__ import annotations

from dataclasses import replace
from itertools import cycle

import pytest

from actors.steps.consensus.leader_messages import ReadyToCommit, ReportUpdate
from actors.steps.open_run.flowing.memory import FlowMemory
from actors.steps.open_run.flowing.planner import MOST_TRIES
from actors.steps.open_run.wire.messages import PassLog
from actors.steps.pipeline.messages import Forward
from actors.steps.shared.shard_jobs import Purpose
from tests.actors.steps.support.builders import report_of
from tests.actors.steps.worlds.test_flowing_rounds import INTERVAL, Homes, workers

pytestmark = pytest.mark.slow


def test_a_home_that_cannot_reach_one_holder_after_the_other_is_excluded():
    world = Homes()
    context = world.home.core.context
    holders = cycle(sorted(context.decision.spares))

    def accusing(send):
        if not isinstance(send.message, ReadyToCommit):
            return send
        own = {"generation": context.me.generation, "commit": context.step, "config_hash": context.setup.config_hash}
        report = replace(report_of(unreachable=(next(holders),)), **own)
        return replace(send, message=ReportUpdate(context.paxos.slot, context.paxos.promised, report))

    world.change = accusing
    assert workers(world.next_round()) == workers(world.clean) - {"c0"}
    assert world.told("excluded") and all("without c0" in text for text in world.told("excluded"))


def _is_forward(effect):
    return isinstance(getattr(effect, "message", None), Forward)


def _is_validation(effect):
    return _is_forward(effect) and effect.message.purpose is Purpose.VALIDATE


def withholding_validations(send):
    return None if _is_validation(send) else send


def test_a_validation_that_a_home_withholds_goes_to_another():
    world = Homes(contributors=2, validate_every=INTERVAL)
    world.change = withholding_validations
    assert all(world.next_round().validation_loss is not None for _ in range(3))
    assert world.told("late") and not world.told("validation-skipped")


def test_holders_validate_in_place_of_a_stages_only_home_that_withholds_it():
    world = Homes(contributors=1, validate_every=INTERVAL)
    world.change = withholding_validations
    assert world.next_round().validation_loss is not None
    assert "do not come back" in world.told("left-out", "c0")[0]
    assert not world.told("validation-skipped")


def test_a_validation_that_is_always_lost_is_left_to_the_next_round():
    world = Homes(contributors=0, founders=(1, 1), validate_every=3 * INTERVAL)
    world.home = world.named("s0r0")
    world.change = withholding_validations
    world.until(lambda: world.told("validation-skipped"), 6000.0)
    world.change = lambda send: send
    assert [world.next_round().validation_loss is None for _ in range(3)] == [True, False, True]


def test_the_tries_of_a_lost_validation_do_not_double_their_deadline(monkeypatch):
    world = Homes(contributors=6, validate_every=INTERVAL)
    monkeypatch.setattr(world, "_meddle", lambda name, effect: [] if _is_validation(effect) else [effect])
    began_at = world.now
    world.until(lambda: world.told("validation-skipped"))
    assert len(world.told("late")) >= MOST_TRIES
    assert world.now - began_at < world.clean.seconds + MOST_TRIES * world.setup.min_timeout_s / 2


def test_a_validation_that_is_lost_with_most_of_a_step_is_left_to_the_next_round_at_once(monkeypatch):
    world = Homes(contributors=6, validate_every=INTERVAL)
    with monkeypatch.context() as patch:
        patch.setattr(world, "_meddle", lambda name, effect: [] if _is_forward(effect) else [effect])
        world.until(lambda: world.told("validation-skipped"))
    assert len(world.told("late")) == 1
    assert [world.next_round().validation_loss is None for _ in range(2)] == [True, False]


def test_a_first_log_that_comes_after_the_work_is_settled_earns_nothing():
    world = Homes()
    memory = FlowMemory(world.named("s1r0").core.context)
    memory.led.is_settled = True
    memory.add_log(world.home.peer, PassLog(0, (0, 0, 0), (1, 0), 0, (), (0, 1), (), 0, 0, False, is_closed=True))
    assert memory.ledger.work_of(world.home.peer) == ()
