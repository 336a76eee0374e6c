"""A run that a user stops ends for all members, with a checkpoint of its last commit if one can be written."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.steps.recovery.checkpoint_messages import CheckpointAnnounced, Halted, Stopping
from actors.steps.shared import effects, events
from orchestrator.testing.faults import WorldFault
from tests.actors.steps.worlds.guests import GuestWorld
from tests.effort import by_effort

REASON = "enough"


def training(seed: int, layout: list[int], guests: int = 0, **changes: Any) -> GuestWorld:
    """A run at a random moment of a step."""
    run = GuestWorld(seed, layout, **{"steps": 1000, "checkpoint_interval": 100, **changes})
    run.until(lambda: len(run.decided) > 1)
    run.join(*(f"guest{number}" for number in range(guests)))
    run.run(run.kernel.rng.uniform(0.0, 8.0))
    return run


def ask(run: GuestWorld, *names: str) -> None:
    for name in names or [node.name for node in run.up() if not node.name.startswith("guest")]:
        run.give(run.named(name), events.SaveAndStop(REASON))


def end(run: GuestWorld, seconds: float) -> None:
    run.until(lambda: all(node.name in run.failures for node in run.up()), seconds)
    assert set(run.failures.values()) == {REASON}


def vanish(run: GuestWorld, name: str) -> None:
    run.crash(run.named(name), machine=True)
    run.peers.review()


def last_commit(run: GuestWorld) -> tuple[int, int]:
    return 0, max(run.decided) + 1


@pytest.mark.slow
@pytest.mark.parametrize(
    ("guests", "asked", "changes"),
    [(0, (), {}), (2, ("s0r0",), {}), (2, (), {"liars": 1}), (1, (), {"checkpoint_interval": 2})],
    ids=["all are asked", "one is asked", "voters may lie", "one is due anyway"],
)
def test_the_newest_checkpoint_is_the_last_commit(guests: int, asked: tuple[str, ...], changes: dict[str, int]) -> None:
    for seed in range(by_effort(quick=3, usual=3, long=300)):
        run = training(seed, [2, 1], guests, **changes)
        ask(run, *asked)
        end(run, 15.0)
        assert max(run.store.complete) == last_commit(run), f"seed {seed}"


@pytest.mark.slow
def test_the_checkpoint_is_written_although_a_member_dies_meanwhile() -> None:
    for seed in range(by_effort(quick=3, usual=3, long=300)):
        run = training(seed, [2, 2], 1)
        ask(run)
        run.run(run.kernel.rng.uniform(0.0, 0.2))
        vanish(run, run.kernel.rng.choice(["s0r0", "s1r1", "guest0"]))
        end(run, 100.0)
        assert run.store.complete == [last_commit(run)], f"seed {seed}"


def test_a_run_without_a_quorum_is_saved_if_every_stage_is_there() -> None:
    run = training(1, [2, 2])
    run.begin(WorldFault(run.now, "partition", ("s0r1", "s1r1"), 1000.0))
    run.until(lambda: run.named("s0r0").core.paused and run.named("s1r0").core.paused)
    ask(run, "s0r0", "s1r0")
    run.until(lambda: {"s0r0", "s1r0"} <= run.failures.keys(), 10.0)
    assert run.store.complete == [(0, run.named("s0r0").core.step)]


def test_a_run_without_a_stage_ends_promptly_and_says_why_it_is_not_saved() -> None:
    run = training(1, [1, 1])
    vanish(run, "s1r0")
    run.until(lambda: run.named("s0r0").core.paused)
    ask(run)
    end(run, 5.0)
    assert run.sentences()[-1].endswith("cannot be written: no replica of stage 1 with a store can be reached")


@pytest.mark.parametrize(("stage_bytes", "limit_s"), [((), 300), ((10**6, 5 * 10**8), 500)], ids=["small", "large"])
@pytest.mark.slow
def test_a_store_that_hangs_does_not_keep_the_run_for_ever(stage_bytes: tuple[int, ...], limit_s: int) -> None:
    def meddle(name: str, effect: Any) -> list[Any]:
        return [] if isinstance(effect, effects.SavePart) else [effect]

    run = training(1, [1, 1], 1, meddle=meddle, stage_bytes=stage_bytes)
    ask(run)
    end(run, limit_s + 10.0)
    assert any(text.endswith(f"it was not complete within {limit_s} s") for text in run.sentences())


def test_a_run_without_a_store_ends_at_once() -> None:
    run = training(1, [1, 1], 1, checkpoint_interval=0)
    ask(run)
    end(run, 0.5)


def test_a_guest_ends_if_those_that_stop_the_run_vanish() -> None:
    run = training(1, [1, 1], 1)
    ask(run)
    run.until(lambda: run.named("guest0").core.context.peers.stopping)
    for name in ("s0r0", "s1r0"):
        vanish(run, name)
    end(run, 15.0)


def test_a_guest_cannot_halt_the_run() -> None:
    run = training(1, [1, 1], 1)
    for name in ("s0r0", "s1r0"):
        run.give(run.named(name), events.Received(run.named("guest0").peer, Stopping(99, "I say so", save=True), ()))
    steps = len(run.decided)
    run.until(lambda: len(run.decided) > steps + 3, 60.0)


def test_single_voters_that_were_asked_at_different_times_do_not_add_up_to_a_stop() -> None:
    run = training(1, [3, 3], liars=1)
    for name in ("s0r0", "s1r0"):
        ask(run, name)
        run.until(lambda name=name: name in run.failures, 15.0)
        vanish(run, name)
        steps = len(run.decided)
        run.until(lambda steps=steps: len(run.decided) > steps + 2, 60.0)
    assert run.failures.keys() == {"s0r0", "s1r0"}


def test_a_participant_without_a_vote_waits_for_a_slow_checkpoint_too() -> None:
    """Its driver would take its end for that of the run."""
    held: list[tuple[str, Any]] = []

    def meddle(name: str, effect: Any) -> list[Any]:
        if isinstance(effect, effects.CommitCheckpoint) and run.now < slow_until:
            held.append((name, effect))
            return []
        return [effect]

    run = training(1, [1, 1], meddle=meddle)
    run.arrive("new")
    run.peers.review(at_once=True)
    run.until(lambda: run.named("new").core.started)
    slow_until = run.now + 30.0
    ask(run)
    run.run(30.0)
    assert not run.named("new").core.is_voter
    assert not run.failures
    run.perform(run.named(held[0][0]), held[0][1])
    end(run, 5.0)
    assert run.store.complete == [last_commit(run)]


@pytest.mark.parametrize("lie", ["the store has failed", "a stage is lost"])
def test_a_liar_cannot_make_the_run_end_without_its_checkpoint(lie: str) -> None:
    def meddle(name: str, effect: Any) -> list[Any]:
        if isinstance(effect, effects.Send) and isinstance(word := effect.message, Halted):
            failed = CheckpointAnnounced(0, run.named(name).core.step, lie)
            told = [failed, word] if lie == "the store has failed" else [replace(word, lost_stages=(0,))]
            return [replace(effect, message=one) for one in told]
        return [effect]

    run = training(1, [2, 2], liars=1, meddle=meddle)
    ask(run)
    end(run, 15.0)
    assert run.store.complete == [last_commit(run)]
