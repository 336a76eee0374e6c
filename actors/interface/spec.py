"""The specification from which one participant is started: plain values, without keys and tensors."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from functools import cached_property

from actors.interface.fault_schedule import Fault
from actors.interface.listen_address import ListenAddress
from actors.interface.report_sink import ReportSinkOpener
from actors.interface.shard_needs import ShardNeeds
from actors.interface.token_source import TokenSourceOpener
from actors.limits.config import LimitsConfig
from actors.steps.core.setup import ConsensusConfig, LostStagePolicy, StepSetup, TrainConfig
from actors.steps.pipeline.schedules import schedule_of
from actors.transport.emulation.config import EmulateConfig
from checkpoint.config import CheckpointConfig
from sharding.codecs.preparation import calibration_values, codec_steps
from sharding.config import AveragingConfig, CodecConfig, LayoutConfig, ModelConfig, OptimizerConfig
from sharding.local_config import LocalConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.partition import StageSpec, partition, share, stage_parameters, trained_parameters

NAMESPACE = "tessera"
"""Ray namespace of all actors."""
MIN_TIMEOUT_S = {"local": 20.0, "lan": 20.0, "wan": 40.0}
"""Shortest timeout of the step protocol, by network profile. With less, slow peers are replaced although they work;
with more, the run waits longer for lost ones that gossip has not noticed."""

BYTES_PER_PARAMETER = 20
"""Memory of a stage: weights, gradient, two moments and the accumulator in fp32. Activations need more."""
BYTES_PER_FROZEN = 4
"""A frozen parameter has nothing but its value."""


@dataclass(frozen=True)
class ParticipantSpec:
    """One participant of a run."""

    run_id: str
    name: str
    replica: int
    """Index among the replicas of its stage, for display, emulation and faults."""
    stage: StageSpec
    """`unassigned_stage` for a participant that joins and gets its stage from the run."""
    model: ModelConfig
    optimizer: OptimizerConfig
    layout: LayoutConfig
    train: TrainConfig
    emulate: EmulateConfig
    """The overrides for this participant are already applied."""
    profile: str
    folder: str
    """Folder of its key, certificate and state, on its machine. Empty: one that Tessera makes."""
    config_hash: str
    fingerprint: str
    """Hash of the run's documents, tokens and samples."""
    tokens: TokenSourceOpener
    local: LocalConfig = field(default_factory=LocalConfig)
    """The devices of this participant; the overrides for it are already applied."""
    codec: CodecConfig = field(default_factory=CodecConfig)
    """Of the boundaries between stages."""
    address: ListenAddress = field(default_factory=ListenAddress)
    sink: ReportSinkOpener | None = None
    """Opens the run's report, which a participant writes if no driver does."""
    relay_mbps: float = 1000.0
    """What it relays for others."""
    relay_gb_per_day: float = 10_000.0
    preemption_notice: str = "none"
    """The cloud whose spot instance this machine is: aws, gcp, azure or none."""
    preemption_url: str = ""
    rendezvous: str = ""
    """URL of the folder with the run's addresses; empty for none."""
    lan_discovery: bool = False
    trusted_decision: str = ""
    """Of its ticket; see `StepSetup`."""
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    """What the owner of its machine lets it use."""
    spare: bool = False
    """It keeps the state of a stage up to date, and computes only if it is needed."""
    consensus: ConsensusConfig = field(default_factory=ConsensusConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    config_text: str = ""
    """The run's config as YAML, for tickets."""
    needs: ShardNeeds = field(default_factory=ShardNeeds)
    """What Ray reserves for its shards."""
    faults: tuple[Fault, ...] = ()
    """The whole fault schedule of the simulation."""
    faults_folder: str = ""
    """Folder in which faults that have happened are recorded."""
    places: tuple[tuple[str, int, int], ...] = ()
    """(name, stage, replica) of all participants, for faults that name several."""
    shareable_config_text: str = ""
    """`config_text` without the user's folders and credentials, for checkpoints."""
    averaging: AveragingConfig = field(default_factory=AveragingConfig)

    @property
    def actor_name(self) -> str:
        """Name in the Ray dashboard."""
        place = f"stage-{self.stage.index}" if self.stage.assigned else "joins"
        return f"tessera/{self.run_id}/{place}/{self.name}"

    @cached_property
    def codec_steps(self) -> CodecSteps:
        """The steps that calibrate and check the codec."""
        return codec_steps(self.codec, self.model, self.train, self.layout.stages)

    def serving(self, stage: int) -> ParticipantSpec:
        """The same participant with another stage."""
        return replace(self, stage=partition(self.model, self.layout.stages, self.layout.layers_per_stage)[stage])


def stage_bytes(model: ModelConfig, stage: StageSpec) -> int:
    """Return the memory of a stage, without activations."""
    trained = trained_parameters(model, stage)
    return BYTES_PER_PARAMETER * trained + BYTES_PER_FROZEN * (stage_parameters(model, stage) - trained)


def step_setup(spec: ParticipantSpec) -> StepSetup:
    """Return the settings of the step protocol."""
    train, optimizer, steps = spec.train, spec.optimizer, spec.codec_steps
    stages = partition(spec.model, spec.layout.stages, spec.layout.layers_per_stage)
    return StepSetup(
        stages=spec.layout.stages,
        steps=steps.total(train.steps),
        codec_steps=steps,
        averaging=spec.averaging,
        calibration_lengths=tuple(calibration_values(spec.codec, spec.model, stage) for stage in stages),
        num_microbatches=train.num_microbatches,
        tokens_per_microbatch=train.microbatch_size * train.seq_len,
        max_in_flight=schedule_of(train).in_flight(spec.layout.stages),
        schedule=train.schedule,
        validate_every=train.validate_every,
        validation_microbatches=train.validation_microbatches,
        max_grad_norm=optimizer.max_grad_norm,
        learning_rate=lambda step: (
            0.0 if steps.calibrates(step) else learning_rate(optimizer, steps.updates_before(step), train.steps)
        ),
        config_hash=spec.config_hash,
        liars=spec.consensus.liars,
        run_id=spec.run_id,
        trusted_decision=spec.trusted_decision,
        min_timeout_s=MIN_TIMEOUT_S[spec.profile],
        shares=tuple(share(spec.model, stage) for stage in stages),
        max_share=spec.layout.max_model_share,
        stage_bytes=tuple(stage_bytes(spec.model, stage) for stage in stages),
        rebalance=spec.layout.rebalance,
        snapshot_interval=train.local_snapshot_interval,
        on_stage_lost=LostStagePolicy(train.on_stage_lost),
        checkpoint_interval=spec.checkpoint.interval if spec.checkpoint.url else 0,
        first_commit=spec.checkpoint.first_commit,
        first_timeline=spec.checkpoint.first_timeline,
        resumed_timeline=spec.checkpoint.resumed.timeline if spec.checkpoint.resumed else -1,
    )
