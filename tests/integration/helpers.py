"""Helpers for tests of whole participants."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from actors.interface.spec import ParticipantSpec
from actors.steps.consensus.committed_view import Voter
from checkpoint.config import CheckpointConfig
from orchestrator.testing.home import Home
from tests.worlds.runtime.numpy_model import base_spec
from tests.worlds.runtime.world import RuntimeWorld

REPAIRS = {"rerouted", "reset", "averaging", "excluded", "lost", "view", "overdue", "resigned", "damaged"}


def voters(world: RuntimeWorld) -> set[str]:
    """Names of the members of the newest committed view."""
    newest = world.invariants.decisions[max(world.invariants.decisions)]
    members: tuple[Voter, ...] = newest.members
    return {member.name for member in members}


def committed(world: RuntimeWorld, steps: int) -> None:
    """Wait until this many steps are committed."""
    world.until(lambda: len(world.invariants.steps) >= steps, 300, f"step {steps}")


def finish(world: RuntimeWorld) -> None:
    """Wait until the run is over for all who run."""
    world.until(lambda: world.liveness.finished, 20_000, "the end of the run")


def assert_trained(world: RuntimeWorld) -> None:
    """Assert that all steps are committed with the losses of the reference, and all hold its last parameters."""
    steps, known = world.spec.train.steps, world.reference
    assert world.liveness.finished
    assert sorted(world.invariants.steps) == list(range(steps + 1)), "all steps and the closing one"
    losses = [world.invariants.steps[step].loss for step in range(steps)]
    assert losses == pytest.approx(known.losses, rel=1e-5)
    norms = [world.invariants.steps[step].grad_norm for step in range(steps)]
    assert norms == pytest.approx(known.norms, rel=1e-5)
    assert losses[-1] is not None and losses[0] is not None and losses[-1] < losses[0]
    for home in world.up():
        assert home.shards is not None
        assert home.shards.engine.commit == steps, f"{home.name} is behind"
        for name, value in home.shards.engine.values().items():
            assert value == pytest.approx(known.commits[steps][name], abs=1e-5), (home.name, name)


def of_stage(world: RuntimeWorld, stage: int) -> list[Home]:
    """Homes whose current process serves a stage."""
    return [h for h in world.up() if h.participant is not None and h.participant.context.me.stage == stage]


def spec(stages: int, replicas: int, checkpoint: CheckpointConfig | None = None, **train: Any) -> ParticipantSpec:
    """A small run, with checkpoints if they are given."""
    made = base_spec(stages, replicas, **train)
    return replace(made, checkpoint=checkpoint) if checkpoint is not None else made


def event_texts(world: RuntimeWorld, kind: str) -> list[str]:
    """Texts of the events of a kind, from all running participants."""
    nodes = [home.runtime for home in world.homes.values() if home.runtime is not None]
    return [event.detail for node in nodes for _, event in node.log.events if event.kind == kind]
