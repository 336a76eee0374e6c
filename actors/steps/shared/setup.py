"""What the step protocol needs of the run config.

`StepSetup` has the config's sections that the protocol reads, and values derived from the model, the layout and this
participant's role. The parts read it as `context.setup`. It is immutable: when the owner changes settings of a run
under way (*steers* it), `steered` returns a new one.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Annotated

from annotated_types import Interval

from actors.steps.consensus.committee import COMMITTEE_SIZE
from actors.steps.consensus.decision import FEW
from actors.steps.shared.arrays import CHUNK, SMALLEST, SMALLEST_OFFLOADED
from actors.steps.shared.policies import ChangePolicy
from checkpoint.config import CheckpointConfig
from checkpoint.format.holdings import Holding
from sharding.codecs.gradient_layout import GradientLayout
from sharding.config import LayoutConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.layer_shares import LayerShares
from sharding.plan.rounds import Rounds
from sharding.plan.steering import Change, Steering
from sharding.sections import Sections
from sharding.train_config import TrainConfig


@dataclass(frozen=True)
class ConsensusConfig:
    """How the participants agree on decisions."""

    liars: Annotated[int, Interval(ge=0, le=1000)] = 0
    """Voters that may lie without breaking the agreement: 0 among friends, 1 if strangers vote. Decisions then need
    another round trip, and more than three voters for each liar."""
    check_share: Annotated[float, Interval(ge=0, le=1)] = 0.02
    """The fraction of a member's passes that another replica computes again. Of three or more replicas, a wrong one is
    removed. Two that keep disagreeing end a closed run."""
    allows_fp8: bool = False
    """Whether checks tolerate FP8's rounding. `local.dtype=fp8` sets it."""


UNCHECKED = ConsensusConfig(check_share=0.0)


@dataclass(frozen=True, kw_only=True)
class StepSections(Sections):
    """The sections that the step protocol can read."""

    consensus: ConsensusConfig = UNCHECKED
    """A run always passes its own. A simulation asks for the checks that it studies."""
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)


@dataclass(frozen=True, kw_only=True)
class StepSetup(StepSections):
    """The sections, and what follows from them. Without sections, no snapshots are written and no share is limited."""

    train: TrainConfig = field(default_factory=lambda: TrainConfig(local_snapshot_interval=0))
    layout: LayoutConfig = field(default_factory=lambda: LayoutConfig(max_model_share=1.0))
    steps: int
    """`train.steps`, and those that calibrate the codec."""
    tokens_per_microbatch: int
    max_in_flight: int
    """Microbatches that one origin keeps in flight."""
    learning_rate: Callable[[int], float]
    """Step -> learning rate, for the record."""
    config_hash: str
    """Hash of the settings that all participants must share."""
    min_timeout_s: float
    """Shortest timeout in seconds."""
    shares: tuple[float, ...] = ()
    """Share of the model's parameters in each stage; empty: equal shares."""
    stage_bytes: tuple[int, ...] = ()
    """Memory that each stage takes in bytes; empty: not known."""
    has_live_source: bool = False
    """Whether each step waits until the driver has handed over its rows."""
    smallest_chunk: int = SMALLEST
    """Smallest chunk of a transferred state, in elements."""
    smallest_offloaded: int = SMALLEST_OFFLOADED
    """See `SMALLEST_OFFLOADED`. Simulations lower it, so that small worlds average as large stages do."""
    chunk_scale: int = 0
    """In a simulation of a large model: each element of an average is a chunk, and stands for this many real ones."""
    watches_joiners: bool = True
    """Whether a new member gets more checks at first. A simulation may skip that, to reach a settled run sooner."""
    checkpoint_interval: int = 0
    """Commits between two checkpoints; 0: none are written."""
    run_id: str = ""
    """Votes are valid for this run only."""
    trusted_decision: str = ""
    """`Decision.reference` of a change of view from which a newcomer checks later decisions; empty for none."""
    admits: Callable[[str, int], bool] = field(default=lambda peer, stage: True, compare=False)
    """Whether a club's trustees let a peer have the trained weights of a stage. No decision can overrule it."""
    changes: ChangePolicy = field(default_factory=ChangePolicy, compare=False)
    """Who may change the settings while the run trains."""
    first_commit: int = 0
    """The commit that the run begins with."""
    first_timeline: int = 0
    """Timeline that the run begins with, above those of earlier runs in its checkpoint store."""
    resumed_timeline: int = -1
    """Timeline of the checkpoint that the run begins with; -1 without one."""
    heartbeat_s: float = 2.0
    """Seconds between two heartbeats of the leader. Lost messages are repeated at about this interval."""
    few: int = FEW
    """See `FEW`. Simulations lower it, so that small worlds send decisions as large runs do."""
    codec_steps: CodecSteps = field(default_factory=CodecSteps)
    """The steps among `steps` that calibrate the codec, or check it."""
    calibration_lengths: tuple[int, ...] = ()
    """Elements that each stage averages in a step that calibrates."""
    gradient_layouts: tuple[GradientLayout, ...] = ()
    """The layout of the vector that each stage averages in other steps; empty: single tensors."""
    committee_size: int = COMMITTEE_SIZE
    """Voters of a run with more members; see `committee.py`."""
    max_links: int = 64
    """Links that a participant needs at most, however many members the run has."""
    averaging_links: int = 0
    """Replicas with which one exchanges slices at most; 0: a share of `max_links`, if there are more members."""
    layer_shares: LayerShares | None = None
    """Each layer's share of the model, and the limit for one key or group. None: each stage is one layer."""
    held_before: tuple[Holding, ...] = ()
    """What this site knows to have been held in the runs that this one resumes."""
    group: str = ""
    """The site or delegate in this participant's certificate; empty for none."""
    ticket: str = ""
    """The ticket with which this participant has come; empty for none."""
    hosted: bool = False
    """Whether the run is a club's, and outlives its processes. Only extensions read it, to decide whether they attach.
    """
    host_may_stop: bool = False
    """Whether the word of a member without a ticket stops the run, also while that member has no vote."""
    sites_return: bool = field(default=False, kw_only=True)
    """Whether invited sites wait for one that is away (`Site.is_awaited`). Members need not agree on it: it only
    decides what each saves, and waits for.
    """
    is_supervised: bool = False
    """Whether a driver replaces its lost nodes, and restarts it if need be."""
    may_see_all_stages: bool = field(default=False, kw_only=True)
    """Whether the driver's participants may get any stage; see `ParticipantSpec.may_see_all_stages`."""
    copies_snapshots: bool = field(default=False, kw_only=True)
    """Whether other nodes keep copies of the snapshots. Members need not agree on it: guests do without."""
    hands_over: bool = field(default=False, kw_only=True)
    """Whether a club's run writes a checkpoint and ends when a lab has to go; see `MeshConfig.hands_over`."""
    awaits_disks: bool = field(default=False, kw_only=True)
    """Whether the run gives up no step that an absent member's disk may have. Members need not agree on it: it only
    decides what a leader proposes."""
    trains: bool = True
    """Whether the run trains. False in a run that only answers requests: its leaders decide changes of view, and plan
    no step."""
    has_direct_links: bool = False
    """Whether the shards can exchange tensors with those of the cluster's other participants; see `direct/`."""
    wished_stage: int = -1
    """The stage that this participant asks for if it has none."""
    plain_work_bytes: int = 16 << 10
    """A message packs a round's microbatches if they would take more. With `few` at 0, all do."""
    part_bytes: int = 0
    """The size of a replica's part of an average, in the largest open stage; 0: not known."""
    part_host_s: float = 0.0
    """About how long a processor works on that average, however fast the links are."""
    large_stages: frozenset[int] = frozenset()
    """The stages so large that an open run's holders could not stand in for GPUs in any useful time."""
    steering: Steering | None = field(default=None, compare=False)
    """The settings of all steps, of which the sections have the newest. None: the run cannot be steered."""

    @cached_property
    def stages(self) -> int:
        """The number of pipeline stages."""
        return self.layout.stages

    @cached_property
    def num_microbatches(self) -> int:
        """The number of microbatches in a step."""
        return self.train.num_microbatches

    def steered(self, changes: tuple[Change, ...]) -> StepSetup:
        """Return the setup of the steps after these changes, and after those of the runs that this one resumes."""
        if self.steering is None or not self.trains or not (steering := self.steering.after(changes)):
            return self
        return replace(
            self,
            **vars(steering.newest),
            checkpoint=replace(self.checkpoint, interval=steering.checkpoint_interval(self.checkpoint.interval)),
            checkpoint_interval=self.checkpoint_interval and steering.checkpoint_interval(self.checkpoint_interval),
            steering=steering,
            steps=steering.total_steps,
            learning_rate=lambda step: 0.0 if self.codec_steps.prepares(step) else steering.learning_rate(step),
        )

    @property
    def longest_round(self) -> int:
        """The largest interval that the run has had."""
        return self.steering.longest_round if self.steering else self.averaging.interval

    @property
    def values_per_element(self) -> int:
        """The values for which an element of an average stands: 1, except in a simulation with `chunk_scale`."""
        return CHUNK * self.chunk_scale or 1

    @property
    def grace_s(self) -> float:
        """The least time by which a contributor may be behind the others when a flowing round ends."""
        return self.min_timeout_s / 4

    @property
    def rounds(self) -> Rounds:
        """How the steps are divided into rounds of local steps."""
        return Rounds(self.averaging, self.steps, self.codec_steps)

    @property
    def most_microbatches(self) -> int:
        """Training microbatches of a round at most."""
        return self.num_microbatches * self.averaging.interval

    @property
    def most_validations(self) -> int:
        """Validation microbatches of a step at most."""
        return self.codec_steps.most_validations(self.train.validation_microbatches if self.train.validate_every else 0)

    @cached_property
    def layers(self) -> LayerShares:
        """The layers in which shares of the model are counted."""
        stages = range(self.stages)
        single = tuple(range(stage, stage + 1) for stage in stages)
        return self.layer_shares or LayerShares(tuple(map(self.share, stages)), single, self.layout.max_model_share)

    @property
    def fanout(self) -> int:
        """Children of a forwarder in the tree of a large mesh."""
        return max(2, self.max_links // 6)

    def share(self, stage: int) -> float:
        """Share of the model in a stage."""
        return self.shares[stage] if self.shares else 1.0 / self.stages

    def needs(self, stage: int) -> int:
        """Bytes of memory that a stage takes; 0: not known."""
        return self.stage_bytes[stage] if self.stage_bytes else 0
