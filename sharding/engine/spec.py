"""The settings from which a shard's engine is built."""

from __future__ import annotations

from dataclasses import dataclass, field

from sharding.config import DENSE, CodecConfig
from sharding.plan.codec_steps import CodecSteps
from sharding.plan.memory import MemoryEstimate
from sharding.plan.partition import StageSpec
from sharding.sections import Sections
from sharding.train_config import TrainConfig


@dataclass(frozen=True, kw_only=True)
class EngineSpec(Sections):
    """The settings of one shard."""

    stage: StageSpec
    train: TrainConfig = field(default_factory=lambda: TrainConfig(num_microbatches=1))
    rank: int = 0
    """Local rank, 0 to local.world_size - 1; see `sharding.parallel.local_ranks`."""
    rendezvous: str = ""
    """Path of the file store through which the ranks form their process group; unused with one rank."""
    codec: CodecConfig = DENSE
    """How tensors travel to and from other stages."""
    codec_steps: CodecSteps = field(default_factory=CodecSteps)
    """The steps that calibrate or check the codec. Those that calibrate come on top of `total_steps`."""
    first_step: int = 0
    first_sample: int = 0
    """Where a resumed run begins. A preference-tuning run knows from them which pairs a microbatch has."""
    rarely_steps: bool = False
    """Whether the engine mostly applies the averages of others, and may never take a step of its own."""
    shares_state: bool = False
    """With local steps: whether other processes can read the common weights, so that no file has to be written."""
    in_flight: int = 1
    """The microbatches that it may have between their forward and their backward pass, for estimates of memory."""
    needed_memory: MemoryEstimate | None = None
    """The least that the shard needs with all duties of its participant; None if it has none but to compute."""
    memory_share: float = 1.0
    """The participant's share of the memory that it computes in, if others use that, too. With 0 it has no room."""
    reserved_bytes: int = 0
    """The room on its GPU that activations have to leave for direct links."""
    spans_nodes: bool = False
    """Whether NCCL also connects it to other nodes, so that the user's settings for their network apply."""
    taken_kernels: tuple[str, ...] = ()
    """Files with what other participants have compiled; see `sharding.model.kernel_cache`."""
