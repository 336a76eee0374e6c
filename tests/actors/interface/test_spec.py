"""The spec of a participant, and the settings that its step protocol gets from it."""

from __future__ import annotations

import dataclasses
from typing import Any

import pytest

from actors.interface.config import MeshConfig
from actors.interface.overrides import settings_of
from actors.interface.spec import MIN_TIMEOUT_S, ParticipantSpec, step_setup
from actors.transport.emulation.config import EmulateConfig, EmulateOverride
from checkpoint.config import CheckpointConfig
from sharding.config import LayoutConfig, ModelConfig, OptimizerConfig
from sharding.plan.partition import partition, unassigned_stage
from sharding.train_config import LostStagePolicy, TrainConfig

# 40 parameters in the embedding, 128 in a block, 44 in the head: 296 and 172 of 468 in two stages, 168, 128 and 172 in
# three.
MODEL = ModelConfig(vocab_size=10, hidden_size=4, num_layers=3, num_heads=2, num_kv_heads=1, intermediate_size=6)
TRAIN = TrainConfig(
    steps=20, num_microbatches=6, microbatch_size=4, seq_len=8, validate_every=5, local_snapshot_interval=7
)


def spec(**changes: Any) -> ParticipantSpec:
    """A participant of stage 1 of two."""
    values: dict[str, Any] = {
        "run_id": "r1",
        "name": "ann",
        "replica": 0,
        "stage": partition(MODEL, 2)[1],
        "model": MODEL,
        "optimizer": OptimizerConfig(lr=1.0, warmup_steps=4, max_grad_norm=0.7),
        "layout": LayoutConfig(stages=2, max_model_share=0.75),
        "train": TRAIN,
        "emulate": EmulateConfig(),
        "folder": "",
        "config_hash": "hash",
        "fingerprint": "print",
        "tokens": None,
    }
    return ParticipantSpec(**{**values, **changes})


def test_the_step_protocol_gets_the_sizes_of_the_run() -> None:
    setup = step_setup(spec())
    assert (setup.stages, setup.steps, setup.num_microbatches) == (2, 20, 6)
    assert setup.tokens_per_microbatch == 32  # four sequences of eight
    assert (setup.train.validate_every, setup.train.validation_microbatches) == (5, 8)
    assert (setup.optimizer.max_grad_norm, setup.config_hash, setup.train.local_snapshot_interval) == (0.7, "hash", 7)
    assert (setup.layout.max_model_share, setup.layout.rebalance) == (0.75, True)
    assert step_setup(spec(layout=LayoutConfig(stages=2, rebalance=False))).layout.rebalance is False


def test_shares_and_memory_follow_the_partition() -> None:
    two, three = step_setup(spec()), step_setup(spec(layout=LayoutConfig(stages=3)))
    assert two.shares == pytest.approx((296 / 468, 172 / 468))
    assert three.shares == pytest.approx((168 / 468, 128 / 468, 172 / 468))
    # Twenty bytes a parameter: weight, gradient, two moments and the accumulator, each of four.
    assert two.stage_bytes == (5920, 3440)
    assert three.stage_bytes == (3360, 2560, 3440)


def test_the_learning_rate_follows_the_schedule() -> None:
    setup = step_setup(spec())
    assert [setup.learning_rate(step) for step in (0, 1, 3)] == [0.25, 0.5, 1.0]
    assert setup.learning_rate(19) == pytest.approx(0.1), "the last of its 20 steps"


@pytest.mark.parametrize(("asked", "stages", "flight"), [(0, 2, 4), (0, 3, 6), (5, 2, 5), (1, 3, 1)])
def test_by_default_twice_as_many_microbatches_as_stages_are_in_flight(asked: int, stages: int, flight: int) -> None:
    train = dataclasses.replace(TRAIN, max_in_flight=asked)
    assert step_setup(spec(train=train, layout=LayoutConfig(stages=stages))).max_in_flight == flight


@pytest.mark.parametrize(("profile", "floor"), [("local", 20.0), ("lan", 20.0), ("wan", 40.0)])
def test_the_shortest_timeout_is_that_of_the_profile(profile: str, floor: float) -> None:
    assert step_setup(spec(mesh=MeshConfig(profile=profile))).min_timeout_s == floor
    assert set(MIN_TIMEOUT_S) == {"local", "lan", "wan"}


@pytest.mark.parametrize(
    ("settings", "every", "first", "timeline", "resumed"),
    [
        pytest.param(CheckpointConfig(), 0, 0, 0, -1, id="without a store nothing is saved"),
        pytest.param(CheckpointConfig(interval=7), 0, 0, 0, -1, id="also not every so often"),
        pytest.param(CheckpointConfig(url="x", interval=7, first_timeline=3), 7, 0, 3, -1, id="with one it is"),
        pytest.param(
            CheckpointConfig(resume="x", resume_timeline=2, resume_commit=30, first_timeline=3),
            0,
            30,
            3,
            2,
            id="taken up",
        ),
        pytest.param(
            CheckpointConfig(resume="x", resume_timeline=0, resume_commit=0), 0, 0, 0, 0, id="the first of all"
        ),
        pytest.param(CheckpointConfig(resume_timeline=2), 0, 0, 0, -1, id="a timeline alone is nothing to take up"),
    ],
)
def test_the_settings_of_checkpoints_and_resume(
    settings: CheckpointConfig, every: int, first: int, timeline: int, resumed: int
) -> None:
    setup = step_setup(spec(checkpoint=settings))
    assert (setup.checkpoint_interval, setup.first_commit, setup.first_timeline, setup.resumed_timeline) == (
        every,
        first,
        timeline,
        resumed,
    )


@pytest.mark.parametrize("policy", list(LostStagePolicy))
def test_the_policy_of_a_lost_stage_is_the_run_s(policy: LostStagePolicy) -> None:
    assert step_setup(spec(train=dataclasses.replace(TRAIN, on_stage_lost=policy.value))).train.on_stage_lost is policy


def test_a_participant_can_serve_another_stage() -> None:
    ann = spec()
    other = ann.serving(0)
    assert other.stage == partition(MODEL, 2)[0]
    assert dataclasses.replace(other, stage=ann.stage) == ann, "and nothing else of it changes"
    assert ann.actor_name == "tessera/r1/stage-1/ann" and other.actor_name == "tessera/r1/stage-0/ann"
    assert spec(stage=unassigned_stage(2)).actor_name == "tessera/r1/joins/ann"


COMMON = EmulateConfig(
    up_mbps=10.0,
    down_mbps=20.0,
    delay_ms=5.0,
    overrides=[
        EmulateOverride("stage-1", up_mbps=1.0, delay_ms=50.0),
        EmulateOverride("stage-1/2", up_mbps=2.0),
        EmulateOverride("ann", down_mbps=0.0),
        EmulateOverride("stage-1", jitter_ms=3.0),
    ],
)


@pytest.mark.parametrize(
    ("name", "stage", "replica", "up", "down", "delay", "jitter"),
    [
        ("bob", 0, 2, 10.0, 20.0, 5.0, 0.0),
        ("bob", 1, 0, 1.0, 20.0, 50.0, 3.0),
        ("bob", 1, 2, 2.0, 20.0, 50.0, 3.0),
        ("ann", 0, 0, 10.0, 0.0, 5.0, 0.0),
        ("ann", 1, 2, 2.0, 0.0, 50.0, 3.0),
    ],
)
def test_later_emulation_overrides_win(
    name: str, stage: int, replica: int, up: float, down: float, delay: float, jitter: float
) -> None:
    found = settings_of(COMMON, name, stage, replica)
    assert (found.up_mbps, found.down_mbps, found.delay_ms, found.jitter_ms) == (up, down, delay, jitter)
    assert (found.tokens_per_s, found.overrides) == (0.0, [])


def test_sections_reach_the_step_protocol_whole() -> None:
    given = spec()
    setup = step_setup(given)
    assert setup.train is given.train and setup.checkpoint is given.checkpoint
