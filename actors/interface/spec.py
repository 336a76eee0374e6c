"""Everything that one participant is started with, as plain values without keys or tensors.

`ParticipantSections` has the sections of the run's config that a participant reads. `ParticipantSpec` adds who this
participant is: its name, stage, folder and address. `step_setup` derives the step protocol's settings from that.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path

from actors.interface.config import MeshConfig
from actors.interface.fault_schedule import Fault
from actors.interface.listen_address import NOWHERE, ListenAddress
from actors.interface.report_sink import ReportSinkOpener
from actors.interface.serve_config import ServeConfig
from actors.interface.shard_needs import ShardNeeds
from actors.interface.site import Site, awaited_founders
from actors.interface.token_source import TokenSourceOpener
from actors.limits.config import LimitsConfig
from actors.steps.averaging.formats import EXACT_HOST_S, ROUNDED_HOST_S, rounded_bytes
from actors.steps.pipeline.schedules import schedule_of
from actors.steps.shared.setup import StepSections, StepSetup
from actors.transport.emulation.config import EmulateConfig
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holding
from checkpoint.format.names import ascii_name
from sharding.codecs.gradient_layout import gradient_layout
from sharding.codecs.preparation import calibration_values, codec_steps
from sharding.config import ModelConfig
from sharding.extensions import Hook
from sharding.local_config import LocalConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.holders import is_large_stage
from sharding.plan.layer_shares import LayerShares
from sharding.plan.lr_schedule import learning_rate
from sharding.plan.partition import StageSpec, partition, share, stage_parameters, trained_parameters
from sharding.plan.steering import MODEL_SHARE, History, Steering
from sharding.sections import Sections

NAMESPACE = "tessera"
"""Ray namespace of all actors."""
MIN_TIMEOUT_S = {"local": 20.0, "lan": 20.0, "wan": 40.0}
"""Shortest timeout of the step protocol, by network profile. With less, slow peers are replaced although they work;
with more, the run waits longer for lost ones that gossip has not noticed."""

BYTES_PER_PARAMETER = 20
"""Bytes for each trained parameter: its weight, gradient, two moments and accumulator in fp32. Activations need more.
"""
BYTES_PER_FROZEN = 4
"""Bytes for each frozen parameter, which has neither a gradient nor optimizer state."""
STATES = "states"
"""The folder with a participant's snapshots."""
_USES_SHARDS: Hook[Callable[[ParticipantSections], bool]] = Hook("actors", "shard_hooks", "uses_shards")
_OMITS_LAST_AVERAGES: Hook[Callable[[StepSections], bool]] = Hook("actors", "site_hooks", "omits_last_averages")


@dataclass(frozen=True, kw_only=True)
class ParticipantSections(StepSections):
    """The sections that a participant can read."""

    mesh: MeshConfig = field(default_factory=MeshConfig)
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    serve: ServeConfig = field(default_factory=ServeConfig)
    emulate: EmulateConfig = field(default_factory=EmulateConfig)
    """With the overrides for this participant applied."""

    @property
    def trains(self) -> bool:
        """Whether the run trains. Otherwise its members only hold the stages' weights, for an extension."""
        return not self.serve.only

    @property
    def shares_shards(self) -> bool:
        """Whether an extension computes on the shards, and keeps something in their memory."""
        return any(uses_shards(self) for uses_shards in _USES_SHARDS.all())

    @cached_property
    def site(self) -> Site:
        """The role and permissions in the run of the site that has these settings."""
        return Site.of(self.mesh, trains=self.trains, awaited=awaited_founders(self.layout, self.train))


@dataclass(frozen=True)
class DirectAccess:
    """How a participant's ranks meet the others of their cluster."""

    host: str
    """Its node's address."""
    peer_id: str


@dataclass(frozen=True, kw_only=True)
class ParticipantSpec(ParticipantSections):
    """One participant of a run."""

    run_id: str
    name: str
    replica: int
    """Index among the replicas of its stage, for display, emulation and faults."""
    stage: StageSpec
    """The stage that it serves; `unassigned_stage` for a participant that joins and gets its stage from the run."""
    folder: str
    """Folder of its key, certificate and state, on its machine. Empty: one that Tessera makes."""
    config_hash: str
    fingerprint: str
    """Hash of the run's documents, tokens and samples."""
    tokens: TokenSourceOpener
    """Opens the run's corpus on the participant's machine."""
    address: ListenAddress = field(default_factory=ListenAddress)
    sink: ReportSinkOpener | None = None
    """Opens the run's report, which a participant writes if no driver does."""
    spare: bool = False
    """Whether it only keeps the state of its stage up to date, and computes only when it is needed."""
    config_text: str = ""
    """The run's config as YAML, for tickets."""
    needs: ShardNeeds = field(default_factory=ShardNeeds)
    """What Ray reserves for its shards."""
    faults: tuple[Fault, ...] = ()
    """The whole fault schedule of the simulation."""
    faults_folder: str = ""
    """Folder in which faults that have happened are recorded."""
    places: tuple[tuple[str, int, int], ...] = ()
    """(name, stage, replica) of all participants, in the order of `founders`."""
    shareable_config_text: str = ""
    """`config_text` without the user's folders and credentials, for checkpoints."""
    founders: tuple[tuple[str, int], ...] = ()
    """Peer id and stage of the participants that an invitation names; empty without one."""
    held_before: tuple[Holding, ...] = ()
    """Which layers each key has held in the runs that this one resumes. They still count against its share of the
    model."""
    profile_steps: tuple[int, ...] = ()
    """The steps to profile, from `telemetry.profile_steps`."""
    mirror: str = ""
    """The URL at which it reads the driver's checkpoint folder, if `checkpoint.url` is a local folder on a Ray node."""
    disk: str = ""
    """Hexadecimal digits that identify the disk with that node's local checkpoint folder."""
    is_supervised: bool = False
    """Whether a driver replaces it when its node is lost. It then needs a lease (`LEASE_S`), and heeds drain
    warnings.
    """
    node: str = ""
    """The id of its Ray node."""
    is_newcomer: bool = False
    """Whether its driver has added it to a run that trains already, and waits for its work."""
    direct: DirectAccess | None = None
    """Set by its process, if its shards have direct links."""

    @property
    def listed_founders(self) -> list[tuple[str, str, int]]:
        """Peer id, name and stage of each of the `founders`, by peer id; empty without their `places`."""
        pairs = zip(self.founders, self.places, strict=False)
        return sorted((peer_id, name, stage) for (peer_id, stage), (name, _, _) in pairs)

    @property
    def shard_local(self) -> LocalConfig:
        """The section `local` for the shards, with `auto` resolved for the device and activation checkpointing."""
        local = self.local
        if local.device == "auto":  # a GPU that torch cannot use is an error
            local = replace(local, device="cuda" if self.needs.gpus else "cpu")
        # With `auto`, activations fill a GPU's free memory. On a shared GPU, others may need that memory later.
        shares_gpu = 0 < self.needs.gpus < 1 or self.shares_shards
        if local.activation_checkpointing == "auto" and (shares_gpu or local.device != "cuda"):
            return replace(local, activation_checkpointing=True)
        return local

    @property
    def actor_name(self) -> str:
        """Name in the Ray dashboard."""
        place = f"stage-{self.stage.index}" if self.stage.assigned else "joins"
        return f"tessera/{self.run_id}/{place}/{self.name}"

    @property
    def offered_relay_mbps(self) -> float:
        """The bandwidth that it offers as a relay for others; 0 if they cannot connect to it."""
        return 0.0 if self.address.advertised_host == NOWHERE else self.mesh.relay_mbps

    @property
    def states_folder(self) -> Path:
        """Where its snapshots are, once it has a folder."""
        return Path(self.folder) / STATES

    @property
    def may_see_all_stages(self) -> bool:
        """Whether the participants that its driver has started may get any stage, because the user has set no limit."""
        limits_share = self.layout.stages > 1 and self.layout.max_model_share < 1
        is_guarded = self.checkpoint.is_sealed or (limits_share and MODEL_SHARE not in self.checkpoint.unset)
        is_trusted = self.is_supervised and not self.consensus.liars
        return is_trusted and not is_guarded

    @property
    def copies_snapshots(self) -> bool:
        """Whether participants on other nodes keep copies of its snapshots, and so see the weights of its stage."""
        return self.may_see_all_stages and self.train.local_snapshot_interval > 0

    @cached_property
    def codec_steps(self) -> CodecSteps:
        """The steps that calibrate and check the codec."""
        return codec_steps(self.codec, self.model, self.train, self.layout.stages)

    @cached_property
    def steering(self) -> Steering:
        """The schedule of settings and samples for each step, before any change that the run decides on."""
        return first_steering(self, self.checkpoint, self.codec_steps)

    def prepared_values(self, step: int) -> int:
        """Return how many values the replicas of this stage add up in a step that calibrates or scores."""
        if self.codec_steps.scores(step):
            return self.train.pairs_per_step
        return calibration_values(self.codec, self.model, self.stage)

    def saves_averages(self, commit: int, *, ends_early: bool = False) -> bool:
        """Whether a commit's checkpoint includes the optimizer's moving averages, two thirds of its size with AdamW.

        Only the last one may omit them, if an extension says so.
        """
        if not any(omits(self) for omits in _OMITS_LAST_AVERAGES.all()):
            return True
        return not (ends_early or commit >= self.codec_steps.total(self.train.steps))

    def writer_name(self, parts: int) -> str:
        """Return the name in the files of its part of a checkpoint, if its stage has this many parts.

        After a node is lost, the last checkpoint is written again in fewer parts. Keepers never replace a copy, so
        those need other names.
        """
        if self.checkpoint.is_on_nodes:
            return f"{ascii_name(self.name)[:56]}-of{parts}"
        return ascii_name(self.name)

    def for_shards(self) -> ParticipantSpec:
        """Return this spec without the openers of corpus and report, whose hundreds of modules no shard needs."""
        return replace(self, tokens=_no_tokens, sink=None)

    def serving(self, stage: int) -> ParticipantSpec:
        """Return this spec for the same participant after a move to another stage."""
        return replace(self, stage=partition(self.model, self.layout.stages, self.layout.layers_per_stage)[stage])


def _no_tokens() -> None:
    """Open no corpus."""


def first_steering(sections: Sections, checkpoint: CheckpointConfig, steps: CodecSteps) -> Steering:
    """Return the steering with which a run begins. Raises ValueError if `checkpoint.resumed_changes` is malformed."""
    return replace(
        Steering.of(sections, steps),
        first_step=checkpoint.first_commit,
        first_sample=checkpoint.first_sample,
        history=History.from_text(checkpoint.resumed_changes),
    )


def stage_bytes(model: ModelConfig, stage: StageSpec) -> int:
    """Return the bytes of memory that a stage needs, without activations."""
    trained = trained_parameters(model, stage)
    return BYTES_PER_PARAMETER * trained + BYTES_PER_FROZEN * (stage_parameters(model, stage) - trained)


def step_setup(spec: ParticipantSpec) -> StepSetup:
    """Derive the step protocol's settings from a participant's spec."""
    train = spec.train
    optimizer = spec.optimizer
    steps = spec.codec_steps
    stages = partition(spec.model, spec.layout.stages, spec.layout.layers_per_stage)
    layouts = tuple(gradient_layout(spec.model, stage, spec.codec) for stage in stages)
    # The size of an average is estimated for the largest stage that is not reserved for founders.
    open_layouts = [layout for stage, layout in enumerate(layouts) if stage not in spec.layout.reserved]
    largest = max(open_layouts or layouts, key=lambda layout: layout.parameters)
    return StepSetup(
        **StepSections.taken_from(spec),
        # A run that does not train gets a last step that it never reaches, so that it does not finish.
        steps=steps.total(train.steps) if spec.site.trains else spec.checkpoint.first_commit + 1,
        codec_steps=steps,
        calibration_lengths=tuple(calibration_values(spec.codec, spec.model, stage) for stage in stages),
        gradient_layouts=layouts,
        part_bytes=rounded_bytes(largest, spec.averaging.bits),
        part_host_s=largest.parameters * (ROUNDED_HOST_S if spec.averaging.bits < 32 else EXACT_HOST_S),
        large_stages=frozenset(stage.index for stage in stages if is_large_stage(spec, stage)),
        tokens_per_microbatch=train.microbatch_size * train.seq_len,
        max_in_flight=schedule_of(train).in_flight(spec.layout.stages),
        learning_rate=lambda step: (
            0.0 if steps.prepares(step) else learning_rate(optimizer, steps.updates_before(step), train.steps)
        ),
        steering=spec.steering,
        trains=spec.site.trains,
        has_direct_links=spec.direct is not None,
        is_supervised=spec.is_supervised,
        copies_snapshots=spec.copies_snapshots,
        may_see_all_stages=spec.may_see_all_stages,
        hands_over=spec.mesh.hands_over,
        sites_return=spec.site.is_awaited,
        wished_stage=spec.mesh.stage,
        config_hash=spec.config_hash,
        run_id=spec.run_id,
        trusted_decision=spec.mesh.trusted_decision,
        min_timeout_s=MIN_TIMEOUT_S[spec.mesh.profile],
        shares=tuple(share(spec.model, stage) for stage in stages),
        layer_shares=LayerShares.of(spec.model, spec.layout),
        held_before=spec.held_before,
        stage_bytes=tuple(stage_bytes(spec.model, stage) for stage in stages),
        checkpoint_interval=spec.checkpoint.interval if spec.checkpoint.url else 0,
        first_commit=spec.checkpoint.first_commit,
        first_timeline=spec.checkpoint.first_timeline,
        resumed_timeline=spec.checkpoint.resumed.timeline if spec.checkpoint.resumed else -1,
    )
