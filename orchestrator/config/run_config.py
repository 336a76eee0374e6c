"""The settings that a user writes, and the config that a run resolves from them.

Each section is defined in the package that uses it. Its class `...Settings` has what a user can write. Where a run
finds out more, a subclass `...Config` adds that, and the rest of the program reads the subclass.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Any, cast

from annotated_types import Interval, Unit

from actors.interface.config import MeshConfig, MeshSettings
from actors.interface.serve_config import ServeConfig, ServeSettings
from actors.interface.shard_needs import ACCELERATOR, ShardNeeds
from actors.interface.site import Site, awaited_founders
from actors.interface.spec import first_steering
from actors.limits.config import LimitsConfig
from actors.steps.shared.setup import ConsensusConfig
from actors.transport.emulation.config import EmulateConfig
from checkpoint.config import CheckpointConfig, CheckpointSettings
from orchestrator.config.public import PublicConfig
from orchestrator.config.shares import SharesConfig
from orchestrator.data.config import DataConfig, DataSettings
from orchestrator.telemetry.config import TelemetryConfig, TelemetrySettings
from sharding.codecs.preparation import codec_steps
from sharding.config import (
    AveragingConfig,
    AveragingSettings,
    CodecConfig,
    CodecSettings,
    LayoutConfig,
    LayoutSettings,
    ModelConfig,
    ModelSettings,
    OptimizerConfig,
    OptimizerSettings,
)
from sharding.local_config import LocalConfig
from sharding.parts import UsedPart
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.rounds import Rounds
from sharding.plan.steering import Steering
from sharding.sections import Sections
from sharding.train_config import TrainConfig, TrainSettings

SLURM = "slurm"
"""The value of `ray.address` that starts Ray on the nodes of a Slurm job."""


class ConfigError(ValueError):
    """A user's mistake in a setting or on the command line. The message says what to change."""


@dataclass(frozen=True)
class RayConfig:
    """Which Ray cluster to use, or how to start a local one."""

    address: str = ""
    """Address of a running cluster, `auto`, or `slurm` to start one on a Slurm job's nodes. Empty: RAY_ADDRESS, or else
    a local cluster for `simulate` and `auto` for `train`."""
    dashboard: bool = False
    """Start the Ray dashboard with a local cluster. It needs about 300 MB of memory."""
    object_store_mb: Annotated[int, Interval(ge=75, le=10_000_000), Unit("MiB")] = 256
    """Size of a local cluster's object store."""
    gpus_per_shard: Annotated[float, Interval(ge=0, le=1)] = 0.0
    """Fraction of a GPU that Ray reserves for each shard. Participants with several shards get whole GPUs. 0: a whole
    one where enough are free, else an equal part, down to 1/16. Set 1 if the cluster starts GPU nodes on demand."""
    cpus_per_shard: Annotated[float, Interval(ge=0, le=1000)] = 0.0
    """CPUs that Ray reserves for each shard. 0: `local.threads`, or 1 beside a GPU; less where CPUs are scarce."""
    placement_timeout_s: Annotated[float, Interval(ge=0, le=86400), Unit("seconds")] = 120.0
    """How long participants wait for room in an existing cluster. With `layout.max_replicas`, the default is a day."""
    resources: dict[str, Any] = field(default_factory=dict, hash=False)
    """Custom resources of Ray that each shard reserves, such as `{fast_disk: 1}`."""
    label_selector: dict[str, Any] = field(default_factory=dict, hash=False)
    """Use only nodes with these labels, in Ray's syntax: `{zone: "in(a,b)", market: "!spot"}`."""
    accelerator_type: str = ""
    """Use only nodes with this type of GPU, by Ray's name for it: `A100`, `H100`, `L4`."""

    def with_choice_of_nodes(self, needs: ShardNeeds) -> ShardNeeds:
        """Return a participant's needs with the resources, labels and type of GPU that its node must have."""
        resources = {name: float(amount) for name, amount in self.resources.items()}
        if self.accelerator_type:
            resources[ACCELERATOR + self.accelerator_type] = 0.001  # as Ray's own option does
        labels = tuple((key, str(selector)) for key, selector in self.label_selector.items())
        return replace(needs, resources=tuple(resources.items()), labels=labels)


@dataclass(frozen=True)
class RunSettings:
    """The settings that a user can write. Files, arguments and the Python API are checked against these fields."""

    run_id: str = ""
    """Name of the run. If empty, Tessera chooses one."""
    model: ModelSettings = field(default_factory=ModelSettings)
    optimizer: OptimizerSettings = field(default_factory=OptimizerSettings)
    train: TrainSettings = field(default_factory=TrainSettings)
    data: DataSettings = field(default_factory=DataSettings)
    layout: LayoutSettings = field(default_factory=LayoutSettings)
    local: LocalConfig = field(default_factory=LocalConfig)
    consensus: ConsensusConfig = field(default_factory=ConsensusConfig)
    codec: CodecSettings = field(default_factory=CodecSettings)
    averaging: AveragingSettings = field(default_factory=AveragingSettings, kw_only=True)
    mesh: MeshSettings = field(default_factory=MeshSettings)
    limits: LimitsConfig = field(default_factory=LimitsConfig)
    emulate: EmulateConfig = field(default_factory=EmulateConfig)
    ray: RayConfig = field(default_factory=RayConfig)
    telemetry: TelemetrySettings = field(default_factory=TelemetrySettings)
    checkpoint: CheckpointSettings = field(default_factory=CheckpointSettings)
    serve: ServeSettings = field(default_factory=ServeSettings, kw_only=True)
    shares: SharesConfig = field(default_factory=SharesConfig, kw_only=True)
    public: PublicConfig = field(default_factory=PublicConfig, kw_only=True)
    faults: list[str] = field(default_factory=list)
    """For `simulate`: faults to inject, one sentence each, such as `kill leader at step 5 averaging`."""
    churn: list[str] = field(default_factory=list)
    """For `simulate`: joins and leaves, such as `join x2 at step 5` or `leave stage-0/1 at second 8`."""


@dataclass(frozen=True)
class RunConfig(RunSettings):
    """A run's settings, and what Tessera has resolved for it: facts of the model, the data, the store and the site.

    `loading.load` makes one from the user's settings, and the steps of `run/preparation` fill in the rest. Checkpoints,
    tickets and reports store both kinds side by side in each section.
    """

    model: ModelConfig = field(default_factory=ModelConfig)
    optimizer: OptimizerConfig = field(default_factory=OptimizerConfig)
    train: TrainConfig = field(default_factory=TrainConfig)
    data: DataConfig = field(default_factory=DataConfig)
    layout: LayoutConfig = field(default_factory=LayoutConfig)
    codec: CodecConfig = field(default_factory=CodecConfig)
    averaging: AveragingConfig = field(default_factory=AveragingConfig, kw_only=True)
    mesh: MeshConfig = field(default_factory=MeshConfig)
    telemetry: TelemetryConfig = field(default_factory=TelemetryConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    serve: ServeConfig = field(default_factory=ServeConfig, kw_only=True)

    @property
    def trains(self) -> bool:
        """Whether the run trains. Otherwise its members only hold the stages' weights, for an extension."""
        return not self.serve.only

    @property
    def custom_parts(self) -> list[UsedPart]:
        """The user's code that a participant of this run runs."""
        if not self.trains:  # it has no use for the methods of the training
            return Sections(model=self.model).custom_parts
        return Sections(**Sections.taken_from(self)).custom_parts

    @property
    def site(self) -> Site:
        """What the machine with these settings is to its run."""
        return Site.of(self.mesh, trains=self.trains, awaited=awaited_founders(self.layout, self.train))

    @property
    def grows(self) -> bool:
        """Whether the run takes in further nodes of its Ray cluster. A Slurm job never gets any."""
        return self.layout.max_replicas >= self.layout.replicas and self.ray.address != SLURM

    @property
    def codec_steps(self) -> CodecSteps:
        """The steps that calibrate and check the codec."""
        return codec_steps(self.codec, self.model, self.train, self.layout.stages)

    @property
    def steering(self) -> Steering:
        """The settings and samples of each step, with what was changed before a resume."""
        return first_steering(cast("Sections", self), self.checkpoint, self.codec_steps)

    @property
    def total_steps(self) -> int:
        """train.steps, and those that calibrate the codec: the number of the run's last commit."""
        return self.steering.total_steps

    @property
    def rounds(self) -> Rounds:
        """How the steps are divided into rounds of local steps."""
        return Rounds(self.averaging, self.total_steps, self.codec_steps)
