"""Settings of the devices inside one participant. Each participant decides them for itself."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import Annotated, Any, Literal, NamedTuple

from annotated_types import Interval

Ranks = Annotated[int, Interval(ge=1, le=1_000)]
Share = Annotated[float, Interval(gt=0, le=1_000_000)]
ZeroStage = Annotated[int, Interval(ge=0, le=3)]
Threads = Annotated[int, Interval(ge=1, le=1_000)]
DeviceKind = Literal["auto", "cpu", "cuda", "mps"]
ComputeType = Literal["model", "auto", "fp32", "bf16", "fp8"]
OffloadPlace = Literal["none", "cpu", "disk"]
Switch = bool | Literal["auto"]
SPLITS = ("data_parallel", "expert_parallel", "context_parallel", "tensor_parallel")
"""The settings whose product is the number of a participant's ranks."""
TRAINING_SPLITS = SPLITS[:3]
"""Those of them that generation has no use for."""


class RankPlace(NamedTuple):
    """One local rank's number among the data, expert, context and tensor parallel ranks."""

    data: int
    expert: int
    context: int
    tensor: int
    rows: int
    """Which part of a microbatch's sequences it computes, of `LocalConfig.row_ranks`."""


@dataclass(frozen=True)
class LocalOverride:
    """Values for one participant or one stage that replace the common ones: dissimilar machines can serve one stage."""

    who: str = ""
    """A participant's name, `stage-2` (the replicas that start in it), `stage-2/1` (the second of them), or
    `holders`."""
    data_parallel: Ranks | None = None
    """Data parallel ranks."""
    tensor_parallel: Ranks | None = None
    """Tensor parallel ranks."""
    expert_parallel: Ranks | None = None
    """Expert parallel ranks."""
    context_parallel: Ranks | None = None
    """Context parallel ranks."""
    tensor_shares: list[Share] | None = None
    """Relative sizes of the tensor parallel ranks."""
    sequence_parallel: bool | None = None
    """Tensor parallel ranks share the tokens between the layers."""
    zero_stage: ZeroStage | None = None
    """DeepSpeed ZeRO stage."""
    device: DeviceKind | None = None
    """Where shards compute."""
    threads: Threads | None = None
    """torch threads of one shard on the CPU."""
    dtype: ComputeType | None = None
    """Type that shards compute with."""
    offload: OffloadPlace | None = None
    """Where the optimizer's state is."""
    offload_dir: str | None = None
    """Folder for offload=disk."""
    activation_checkpointing: Switch | None = None
    """Recompute activations in the backward pass."""
    compile: Switch | None = None
    """Compile decoder blocks."""
    deepspeed: dict[str, Any] | None = None
    """DeepSpeed settings."""
    ignore_memory_estimate: bool | None = None
    """Start although the memory seems too small."""


@dataclass(frozen=True)
class LocalConfig:
    """The devices inside a participant. Even replicas of one stage may differ in them."""

    data_parallel: Ranks = 1
    """Data parallel ranks of one participant. They split each microbatch."""
    tensor_parallel: Ranks = 1
    """Tensor parallel ranks of one participant. They split each layer. A participant's device count is the product
    of its four kinds of ranks."""
    expert_parallel: Ranks = 1
    """Expert parallel ranks of one participant. They split each layer's experts, and each microbatch."""
    context_parallel: Ranks = 1
    """Context parallel ranks of one participant. They split the tokens of each sequence."""
    tensor_shares: list[Share] = field(default_factory=list)
    """Relative sizes of the tensor parallel ranks, such as `[2, 1]`; a missing number is 1. Empty: they follow the
    speeds of dissimilar GPUs."""
    sequence_parallel: bool = False
    """Tensor parallel ranks also split norms and the residual stream by tokens, which takes less memory."""
    zero_stage: ZeroStage = 1
    """DeepSpeed's ZeRO stage. Data parallel ranks split nothing (0), the optimizer state (1), also gradients (2), or
    also parameters (3). With bf16, it is at least 2."""
    device: DeviceKind = "auto"
    """Where shards compute. `auto`: on a GPU where Ray has one. `cuda` means NVIDIA's and AMD's GPUs. Apple's is used
    only with `mps`."""
    threads: Threads = 1
    """torch threads of one shard on the CPU. By default, `tessera host` and `join` may take more."""
    dtype: ComputeType = "model"
    """Type that shards compute with. `model`: that of model.dtype. `auto`: bf16 on newer GPUs and some CPUs, else fp32.
    On GPUs, the default is `auto`, unless model.dtype is set. `fp8`: bf16 with FP8 products, which changes what the
    model learns. Participants of all types can train together."""
    offload: OffloadPlace = "none"
    """Where the optimizer's state is: `none` for the device, `cpu` or `disk`. Offloading needs zero_stage=1 or more.
    With 3, it also moves idle parameters to main memory."""
    offload_dir: str = ""
    """Folder for offload=disk. Empty: the participant's own."""
    activation_checkpointing: Switch = False
    """Recompute activations in the backward pass, to save memory. `auto`: a GPU of its own recomputes only what does
    not fit, and other devices all. A run that would not fit otherwise turns it on."""
    compile: Switch = False
    """Compile the blocks with torch.compile, which needs a C++ compiler. `auto` compiles kernels on `cuda` while it
    trains, and keeps what is faster; `train` and `simulate` take it by default."""
    deepspeed: dict[str, Any] = field(default_factory=dict)
    """More settings for DeepSpeed, as in its config file. Those of its backward pass and step have no effect."""
    ignore_memory_estimate: bool = False
    """Start although a device's memory seems too small for its stage."""
    overrides: list[LocalOverride] = field(default_factory=list)
    """Other devices for single participants or stages. Later entries win."""
    kept_microbatches: Annotated[int, Interval(ge=0, le=1_000_000)] = 0
    """How many microbatches in flight keep their activations; 0 for all. The others repeat their forward pass."""

    @property
    def world_size(self) -> int:
        """Number of local ranks. Each is a shard with a device of its own."""
        return self.data_parallel * self.expert_parallel * self.context_parallel * self.tensor_parallel

    @property
    def row_ranks(self) -> int:
        """Number of parts into which the sequences of a microbatch are divided."""
        return self.data_parallel * self.expert_parallel

    @property
    def copies(self) -> int:
        """Number of ranks that hold the same slices of the parameters. ZeRO partitions their state among them."""
        return self.data_parallel * self.context_parallel

    @property
    def slices(self) -> int:
        """Number of ranks that together hold the stage once."""
        return self.expert_parallel * self.tensor_parallel

    @property
    def full_size_gpus(self) -> int:
        """Number of GPUs that must have room for the largest rank. Unequal tensor shares stand for unequal GPUs."""
        return self.world_size // self.tensor_parallel if self.tensor_shares else self.world_size

    def unsplit(self, data_parallel: int = 1) -> LocalConfig:
        """Return the settings with this many data parallel ranks, and no other split."""
        return replace(self, data_parallel=data_parallel, expert_parallel=1, context_parallel=1, tensor_parallel=1)

    def rank_tokens(self, sequences: int, tokens: int) -> int:
        """Return how many tokens of a microbatch the busiest rank computes, if each sequence has `tokens`."""
        return -(-sequences // self.row_ranks) * -(-tokens // self.context_parallel)

    def place_of(self, rank: int) -> RankPlace:
        """Return a rank's number in each kind of split. The ranks that exchange the most are neighbours."""
        rest, tensor = divmod(rank, self.tensor_parallel)
        rows, context = divmod(rest, self.context_parallel)
        data, expert = divmod(rows, self.expert_parallel)
        return RankPlace(data, expert, context, tensor, rows)

    @property
    def wants_cards(self) -> bool:
        """Whether Ray may reserve GPUs for the shards. Apple's GPU is shared like the CPU, whose memory it uses."""
        return self.device in ("auto", "cuda")

    @property
    def recomputes(self) -> bool:
        """Whether any block may be recomputed."""
        return bool(self.activation_checkpointing)

    def for_device(self) -> LocalConfig:
        """Return the settings that take effect. Beside Apple's GPU, the CPU holds and updates the master weights."""
        if self.device != "mps":
            return self
        return replace(self, offload="cpu" if self.offload == "none" else self.offload, zero_stage=2)

    def compute_type(self, model_type: Literal["fp32", "bf16"], *, has_bf16: bool) -> Literal["fp32", "bf16"]:
        """Return the type of parameters and activations. `has_bf16`: all shards have tensor cores for it."""
        if self.dtype == "fp8":
            return "bf16"
        if self.dtype == "auto":
            return "bf16" if has_bf16 else "fp32"
        return model_type if self.dtype == "model" else self.dtype

    def zero_stage_with(self, compute_type: str) -> int:
        """Return the ZeRO stage that takes effect. Below 2, DeepSpeed's optimizers for bf16 keep whole gradients."""
        return max(2, self.zero_stage) if compute_type == "bf16" else self.zero_stage

    @property
    def tensor_weights(self) -> tuple[float, ...]:
        """Share of each tensor parallel rank."""
        return (*self.tensor_shares, *[1.0] * self.tensor_parallel)[: self.tensor_parallel]
