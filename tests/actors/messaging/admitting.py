"""A participant of the middle stage of three, and messages that others may send it."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from actors.interface.spec import ParticipantSpec
from actors.messaging.tensor_admission import TensorAdmission
from actors.steps.averaging.messages import AllReducePhase, GradientSlice
from actors.steps.consensus.planned_route import PlannedRoute
from actors.steps.consensus.timeline import step_id
from actors.steps.pipeline.messages import Backward, Forward
from actors.steps.shared.shard_jobs import Purpose
from actors.transport.emulation.config import EmulateConfig
from actors.transport.wire.values import TensorSpec
from sharding.config import DENSE, CodecConfig, LayoutConfig, ModelConfig, OptimizerConfig
from sharding.plan.partition import StageSpec, unassigned_stage
from sharding.train_config import TrainConfig

STAGES = {"before": 0, "mate": 1, "after": 2}
"""Senders, seen from a participant of stage 1 of three."""
NOW = step_id(0, 5)
TRAIN, VALIDATE = Purpose.TRAIN, Purpose.VALIDATE
TOKENS = TensorSpec("int32", (2, 8))
ACTIVATION = TensorSpec("float32", (2, 8, 16))
GRADIENT_LENGTH, STATE_LENGTH = 10, 70000
"""A state is cut into chunks of 65,536 elements, so its second one has 4,464."""


def no_tokens() -> Any:
    raise AssertionError("nothing is read here")


def spec_of(stage: int = 1, dtype: str = "fp32", codec: CodecConfig = DENSE) -> ParticipantSpec:
    """A participant of three stages, with 16 microbatches of 2 sequences of 8 tokens, of width 16."""
    return ParticipantSpec(
        run_id="run",
        name="me",
        replica=0,
        stage=StageSpec(stage, 3, stage, stage + 1, stage == 0, stage == 2) if stage >= 0 else unassigned_stage(3),
        model=ModelConfig(hidden_size=16, dtype=dtype),
        optimizer=OptimizerConfig(),
        layout=LayoutConfig(stages=3),
        train=TrainConfig(num_microbatches=16, microbatch_size=2, seq_len=8, validation_microbatches=4),
        emulate=EmulateConfig(),
        folder="",
        config_hash="",
        fingerprint="",
        tokens=no_tokens,
        codec=codec,
    )


def admission(
    stage: int = 1, dtype: str = "fp32", *, built: bool = True, codec: CodecConfig = DENSE
) -> TensorAdmission:
    """Its admission policy; built: the lengths of gradient and state are known."""
    made = TensorAdmission(spec_of(stage, dtype, codec), STAGES.get)
    if built:
        made.gradient_length, made.state_length = GRADIENT_LENGTH, STATE_LENGTH
    return made


ROUTE = PlannedRoute((9, 0, 1), "origin", ("before", "me", "after"))


def forward(**fields: Any) -> Forward:
    return replace(Forward(NOW, 3, TRAIN, 1, ROUTE), **fields)


def backward(**fields: Any) -> Backward:
    return replace(Backward(NOW, 3, 1, 0.5, ROUTE), **fields)


def slice_(chunk: int = 0, **fields: Any) -> GradientSlice:
    return replace(GradientSlice(NOW, 9, 0, 2, AllReducePhase.SCATTER, chunk), **fields)


def vector(size: int) -> TensorSpec:
    return TensorSpec("float32", (size,))


def fits(
    one: TensorAdmission, sender: str, message: object, *specs: TensorSpec, labels: TensorSpec | None = TOKENS
) -> bool:
    """Whether a message with these tensors is admitted. On the way to the last stage, labels come with them."""
    travelling = (labels,) if isinstance(message, Forward) and labels is not None else ()
    return one.check(sender, message, (*specs, *travelling), NOW) is None
