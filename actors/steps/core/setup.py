"""The `train` section of the run config, and what the step protocol needs of the whole config."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Annotated

from annotated_types import Interval, Unit

from actors.steps.core.arrays import SMALLEST
from sharding.config import AveragingConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.rounds import Rounds


class LostStagePolicy(StrEnum):
    """What happens when all replicas of a stage are lost."""

    WAIT = "wait"
    """The run pauses until it can return to the newest commit of which every stage has a snapshot."""
    SPARE = "spare"
    """A spare replica continues. If there is none, as with `wait`."""
    ROLLBACK = "rollback"
    """The run returns to the newest checkpoint."""
    STOP = "stop"
    """The run ends."""


class ScheduleName(StrEnum):
    """In which order stages compute; `actors/steps/pipeline/schedules.py` defines them."""

    ZERO_BUBBLE = "zero-bubble"
    """Weight gradients are computed while a stage would wait."""
    ONE_F_ONE_B = "1f1b"
    """Backward passes go first."""
    GPIPE = "gpipe"
    """Forward passes go first, which takes the most memory."""


@dataclass(frozen=True)
class StepSetup:
    """What the protocol needs of the run config."""

    stages: int
    steps: int
    num_microbatches: int
    tokens_per_microbatch: int
    max_in_flight: int
    """Microbatches that one origin keeps in flight."""
    validate_every: int
    validation_microbatches: int
    max_grad_norm: float
    learning_rate: Callable[[int], float]
    """Step -> learning rate, for the record."""
    config_hash: str
    """Hash of the settings that all participants must share."""
    min_timeout_s: float
    """Shortest timeout in seconds."""
    schedule: ScheduleName = ScheduleName.ONE_F_ONE_B
    """In which order stages compute."""
    shares: tuple[float, ...] = ()
    """Share of the model's parameters in each stage; empty: equal shares."""
    max_share: float = 1.0
    """Largest share of the model that one participant may ever have held."""
    stage_bytes: tuple[int, ...] = ()
    """Memory that each stage takes in bytes; empty: not known."""
    rebalance: bool = True
    """Whether replicas move from fast stages to slow ones."""
    smallest_chunk: int = SMALLEST
    """Smallest chunk of a transferred state, in elements."""
    snapshot_interval: int = 0
    """Commits between two snapshots on each participant's disk; 0: none are written."""
    checkpoint_interval: int = 0
    """Commits between two checkpoints; 0: none are written."""
    liars: int = 0
    """Voters that may lie."""
    run_id: str = ""
    """Votes are valid for this run only."""
    trusted_decision: str = ""
    """`Decision.reference` of a change of view from which a newcomer checks later decisions; empty for none."""
    first_commit: int = 0
    """The commit that the run begins with."""
    first_timeline: int = 0
    """Timeline that the run begins with, above those of earlier runs in its checkpoint store."""
    resumed_timeline: int = -1
    """Timeline of the checkpoint that the run begins with; -1 without one."""
    on_stage_lost: LostStagePolicy = LostStagePolicy.WAIT
    """What happens when all replicas of a stage are lost."""
    heartbeat_s: float = 2.0
    """Seconds between two heartbeats of the leader. Lost messages are repeated at about this interval."""
    codec_steps: CodecSteps = field(default_factory=CodecSteps)
    """Those of `steps` that calibrate the codec, or check it."""
    calibration_lengths: tuple[int, ...] = ()
    """Elements that each stage averages in a step that calibrates."""
    averaging: AveragingConfig = field(default_factory=AveragingConfig)

    @property
    def rounds(self) -> Rounds:
        """How the steps are divided into rounds of local steps."""
        return Rounds(self.averaging, self.steps, self.codec_steps)

    @property
    def most_validations(self) -> int:
        """Validation microbatches of a step at most."""
        return self.codec_steps.most_validations(self.validation_microbatches if self.validate_every else 0)

    def share(self, stage: int) -> float:
        """Share of the model in a stage."""
        return self.shares[stage] if self.shares else 1.0 / self.stages

    def needs(self, stage: int) -> int:
        """Bytes of memory that a stage takes; 0: not known."""
        return self.stage_bytes[stage] if self.stage_bytes else 0


@dataclass(frozen=True)
class ConsensusConfig:
    """How the participants agree on decisions."""

    liars: Annotated[int, Interval(ge=0, le=1000)] = 0
    """Voters that may lie without harm: 0 for a run among friends, 1 if strangers take part. Decisions then need more
    votes and another round trip. It has no effect while a third of the voters or more may lie: one liar needs four
    voters."""


@dataclass(frozen=True)
class TrainConfig:
    """Size and number of the steps."""

    steps: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 100
    """Optimizer updates of the whole model."""
    num_microbatches: Annotated[int, Interval(ge=1, le=100_000)] = 16
    """Microbatches of one step."""
    microbatch_size: Annotated[int, Interval(ge=1, le=100_000)] = 8
    """Sequences of one microbatch, B."""
    seq_len: Annotated[int, Interval(ge=2, le=10_000_000), Unit("tokens")] = 128
    """Tokens of one sequence, T."""
    seed: Annotated[int, Interval(ge=-(10**18), le=10**18)] = 0
    """Seeds the initial values and the order of the data."""
    max_in_flight: Annotated[int, Interval(ge=0, le=100_000)] = 0
    """Microbatches that one origin keeps in flight; bounds what each stage stashes. 0: twice the number of stages."""
    schedule: ScheduleName = ScheduleName.ONE_F_ONE_B
    """Order in which stages compute. `1f1b` computes backward passes first; `gpipe` computes forward passes first, and
    needs memory for all microbatches. `zero-bubble` fills waiting time with weight gradients."""
    validate_every: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("steps")] = 25
    """Validate before every n-th step, and after the last one. 0: never."""
    validation_microbatches: Annotated[int, Interval(ge=1, le=100_000)] = 8
    """Held-out microbatches of one validation."""
    local_snapshot_interval: Annotated[int, Interval(ge=0, le=1_000_000_000), Unit("commits")] = 10
    """Commits between two snapshots that each participant writes to its disk. It keeps the newest three. 0: none."""
    on_stage_lost: LostStagePolicy = LostStagePolicy.WAIT
    """When all replicas of a stage are lost: `wait` until the run can return to a commit of which every stage has a
    snapshot; `spare` for the same, with layout.spares spare replicas a stage; `rollback` to the newest checkpoint;
    `stop` to end the run."""
