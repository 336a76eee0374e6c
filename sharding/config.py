"""Settings that the participants of a run share: model, optimizer, stages, tensors between stages.

`local_config.py` has those that each participant decides; `orchestrator/config/run_config.py` has all sections.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Interval, Unit

from sharding.architecture import Architecture, LayerCosts, parse_architecture
from sharding.codec_ends import CodecEnds, parse_codec_ends
from sharding.length_switch import LengthSwitch, length_switch
from sharding.overrides import apply_overrides
from sharding.parts import is_custom

FrozenType = Literal["model", "bf16", "int8", "int6", "nf4", "published"]
PresetName = Literal["tiny-1.5m", "small-6m", "10m", "50m", "125m", "350m", "1b", "3b", "8b"]


@dataclass(frozen=True)
class ModelSettings:
    """A Llama-family decoder. Values not given come from the preset, or from the pretrained model."""

    preset: PresetName = "tiny-1.5m"
    """Named model size. The settings below start from it."""
    vocab_size: Annotated[int, Interval(ge=0, le=10_000_000)] = 0
    """Number of token ids of a new model; must match the tokenizer. 0: that of the tokenizer."""
    hidden_size: Annotated[int, Interval(ge=1, le=1_000_000)] = 128
    """Size of the residual stream, D."""
    num_layers: Annotated[int, Interval(ge=1, le=1_000)] = 8
    """Number of decoder blocks."""
    num_heads: Annotated[int, Interval(ge=1, le=1_000)] = 4
    """Query heads; must divide hidden_size, unless head_dim is set."""
    num_kv_heads: Annotated[int, Interval(ge=1, le=1_000)] = 2
    """Key/value heads of grouped-query attention; must divide num_heads."""
    intermediate_size: Annotated[int, Interval(ge=1, le=10_000_000)] = 352
    """Hidden size of the SwiGLU feed-forward."""
    rope_theta: Annotated[float, Interval(ge=1, le=1e12)] = 10000.0
    """Base of the rotary position frequencies."""
    norm_eps: Annotated[float, Interval(ge=1e-12, le=0.1)] = 1e-5
    """Added to the mean square in RMSNorm."""
    dtype: Literal["fp32", "bf16"] = "fp32"
    """Type of parameters and activations, unless `local.dtype` sets another. With bf16, the optimizer keeps fp32 master
    weights."""
    pretrained: str = ""
    """Start from this model: a name on the Hugging Face Hub or a folder, with safetensors of a causal language model
    that transformers knows. It decides the sizes, and is the default of `data.tokenizer`. Empty: random values."""
    revision: str = ""
    """Branch, tag or commit of `pretrained` on the Hub. Empty: `main`. The launcher replaces it by the commit."""
    lora_rank: Annotated[int, Interval(ge=0, le=4096)] = 0
    """Freeze the pretrained weights, and train LoRA adapters of this rank. 0: train all weights."""
    lora_alpha: Annotated[float, Interval(gt=0, le=100_000)] = 8.0
    """An adapter's output is multiplied by lora_alpha / lora_rank, as in peft. A training takes twice the rank."""
    lora_targets: list[str] = field(default_factory=lambda: ["q_proj", "v_proj"], hash=False)
    """The matrices of each block that get an adapter, as in peft: of q_proj, k_proj, v_proj, o_proj, gate_proj, up_proj
    and down_proj, or `all-linear` for all of them. Other architectures may have other names; a training takes
    `all-linear` by default."""
    family: Literal["llama", "mistral", "qwen2", "qwen3"] = "llama"
    """`qwen2` has biases of queries, keys and values. `qwen3` has norms of each head's queries and keys (QK-norm),
    which bound the attention logits."""
    head_dim: Annotated[int, Interval(ge=0, le=100_000)] = 0
    """Size of an attention head. 0: hidden_size / num_heads."""
    rope_scaling: Literal["none", "linear", "llama3", "yarn"] = "none"
    """How rotary positions are stretched to longer texts."""
    rope_factor: Annotated[float, Interval(ge=1, le=1e6)] = 1.0
    """How far they are stretched."""
    rope_original_positions: Annotated[int, Interval(ge=1, le=1_000_000_000)] = 8192
    """`llama3`, `yarn`: length of the texts before that. Unless it is given, that of the pretrained model or of the
    resumed checkpoint."""
    rope_low_freq_factor: Annotated[float, Interval(gt=0, le=1e6)] = 1.0
    """`llama3`: frequencies with fewer turns within the original positions are stretched in full."""
    rope_high_freq_factor: Annotated[float, Interval(gt=0, le=1e6)] = 4.0
    """`llama3`: those with more turns are not stretched."""
    max_positions: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """From `pretrained` or a checkpoint: length of the longest text that the model is made for."""
    sliding_window: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """From `pretrained`, with the built-in decoder: how many tokens its attention sees, 0 for all. `train.seq_len`
    cannot be larger."""
    tie_embeddings: bool = False
    """From `pretrained`: its head is its embedding. With LoRA they stay equal, except for `trained_tokens`; else they
    are trained apart."""
    pad_token_id: Annotated[int, Interval(ge=-1, le=10_000_000)] = -1
    """From `pretrained`: the token whose embedding gets no gradient, as in transformers. -1: none."""
    block: str = ""
    """Name of a custom decoder block, installed or registered. Empty: that of `family`."""
    block_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of its class."""
    frozen: FrozenType = "model"
    """How LoRA's frozen weights are held. `model`: in the type that a shard computes with. `bf16` takes 2 bytes a
    parameter, `int8` 1.06, `int6` 0.81, and `nf4` 0.56 (QLoRA; it needs the extra `nf4`). Embedding and head are not
    quantised. `published` keeps the format of a model in FP8, MXFP4 or compressed-tensors, and is the default for
    one."""
    lora_dropout: Annotated[float, Interval(ge=0, le=0.9)] = 0.0
    """Dropout probability of an adapter's inputs, as in peft."""
    trained_tokens: list[Annotated[int, Interval(ge=0, le=10_000_000)]] = field(default_factory=list, hash=False)
    """With LoRA: the ids of tokens whose rows of the embedding and the head are trained, too. A new run adds the
    special tokens that the data teach and the model has never learned."""
    adapter: str = ""
    """Continue this LoRA adapter of peft: a folder, or a name on the Hub. It decides the rank, the scale and the
    targets. An adapter in `pretrained` sets it, and names its base model itself. Each machine needs it, unless the run
    resumes."""
    implementation: Literal["auto", "transformers"] = "auto"
    """What computes a pretrained model. `auto`: Tessera's built-in decoder if it has the architecture, and else the
    modules of transformers. `transformers`: always those."""
    mask_documents: bool = False
    """In training and validation, a token of plain text attends only to its own document, which begins at the last
    end-of-text token. It needs the built-in decoder and `next-token`. For conversations, see `data.packing`."""
    separator_id: Annotated[int, Interval(ge=-1, le=10_000_000)] = -1
    """The token id at which `mask_documents` divides a text. It also ends what the model writes. -1: the token in
    which the documents end, which usually is the tokenizer's end-of-text token."""

    @property
    def head_size(self) -> int:
        """Size of an attention head, H."""
        return self.head_dim or self.hidden_size // self.num_heads


@dataclass(frozen=True, kw_only=True)
class PretrainedFacts:
    """What the driver reads from a pretrained model's files, so that other machines can plan and check without them."""

    pretrained_hash: str = ""
    """The hashes of the files with the weights of `pretrained`. Other files are refused."""
    adapter_hash: str = ""
    """The hash of the weights of `adapter`. Another adapter is refused."""
    added_tokens: Annotated[int, Interval(ge=0, le=10_000_000)] = 0
    """The number of ids at the end of `vocab_size` that the tokenizer has, and the model's files have no rows for."""
    published_4bit: Literal["", "nf4", "fp4"] = ""
    """The format of bitsandbytes in which the matrices are published. They are used as they are."""
    published_format: Literal["", "fp8", "mxfp4", "int4", "int8"] = ""
    """The kind of codes, with scales, in which the matrices are published."""
    published_bytes: Annotated[float, Interval(ge=0, le=4)] = 0.0
    """The bytes that a parameter of such a matrix takes with `frozen=published`."""
    architecture: str = field(default="", repr=False)
    """The description of a model that is computed with transformers' modules; see `sharding.architecture`."""
    layer_costs: list[Annotated[int, Interval(ge=0, le=10**15)]] = field(default_factory=list, hash=False)
    """The `LayerCosts` of such a model's kinds of layers, one after the other."""
    transformers_version: str = ""
    """The version of transformers that all machines of such a run must have, without its last number."""

    @property
    def generic(self) -> Architecture | None:
        """The model's description, unless the built-in decoder computes it. Raises ValueError if it is damaged."""
        return parse_architecture(str(self.architecture)) if self.architecture else None

    @property
    def length_switch(self) -> LengthSwitch | None:
        """Where the model's positions begin to depend on the length of a text, if they do."""
        return length_switch(self.generic.config) if self.generic else None

    def measured(self, layers: range) -> list[LayerCosts]:
        """Return the costs of these layers if they were measured, which is so for transformers' modules."""
        size = len(LayerCosts._fields)
        kinds = self.generic.layers if self.generic and self.layer_costs else ()
        return [
            LayerCosts(*self.layer_costs[size * one : size * (one + 1)]) for one in kinds[layers.start : layers.stop]
        ]


@dataclass(frozen=True, kw_only=True)
class CustomLayerFacts:
    """What the driver measures of a user's layers, for the processes that never import that code."""

    block_hash: str = ""
    """The hash of the custom block's source. No machine runs another."""
    block_sizes: list[Annotated[int, Interval(ge=1, le=10**12)]] = field(default_factory=list, hash=False)
    """The number of values in each of the block's parameters."""
    block_flops: Annotated[int, Interval(ge=0, le=10**15)] = 0
    """The FLOPs of the block's forward pass, for one token."""
    block_activations: Annotated[int, Interval(ge=0, le=10**12)] = 0
    """The bytes that the block keeps of a token for the backward pass, in fp32."""
    codec_ends: str = ""
    """The sender and the receiver of a custom codec, which are layers of the model, as JSON."""

    @property
    def ends(self) -> CodecEnds | None:
        """What `codec_ends` describes, if anything. Raises ValueError if it is damaged."""
        return parse_codec_ends(str(self.codec_ends)) if self.codec_ends else None


@dataclass(frozen=True)
class ModelConfig(CustomLayerFacts, PretrainedFacts, ModelSettings):
    """The model of a run: its settings, and what the driver has found out about its files and its custom layers."""

    @property
    def has_custom_layers(self) -> bool:
        """Whether only a user's code computes the model, which can then be neither exported nor served."""
        return bool(self.block or self.codec_ends)

    @property
    def boundary_width(self) -> int:
        """The values of a token that travel between stages. A few architectures have several residual streams."""
        if self.ends is not None:
            return self.ends.width
        return self.generic.width if self.generic else self.hidden_size

    @property
    def can_pack(self) -> bool:
        """Whether the layers can keep several texts in one row apart."""
        return self.generic.can_pack if self.generic else not self.block

    @property
    def is_pretrained(self) -> bool:
        """Whether the run starts from a pretrained model. A machine that does not have it knows only its hash."""
        return bool(self.pretrained or self.pretrained_hash)


NO_OWN_BLOCK: dict[str, Any] = {name: one for name, one in vars(ModelConfig()).items() if name.startswith("block")}
"""The values of a model without one."""


@dataclass(frozen=True)
class OptimizerSettings:
    """The optimizer and its learning rate schedule."""

    name: str = "adamw"
    """`adamw`, `sgd`, `muon`, or the name of a custom optimizer. `muon` is Muon for the matrices of the decoder blocks,
    and AdamW for embedding, head and norms."""
    lr: Annotated[float, Interval(ge=0, le=100)] = 3e-3
    """Peak learning rate. Muon's updates are scaled to suit AdamW's rate. With model.pretrained, the default is 2e-5,
    and 2e-4 with LoRA; with train.objective=dpo it is a tenth of that."""
    beta1: Annotated[float, Interval(ge=0, lt=1)] = 0.9
    """Decay rate of AdamW's first moment."""
    beta2: Annotated[float, Interval(ge=0, lt=1)] = 0.95
    """Decay rate of AdamW's second moment. With local steps, a new model's default is 0.99."""
    eps: Annotated[float, Interval(ge=1e-30, le=1)] = 1e-8
    """Added to AdamW's denominator."""
    weight_decay: Annotated[float, Interval(ge=0, le=100)] = 0.1
    """Weight decay of matrices; vectors (norms) do not decay. SGD adds it to the gradient, AdamW and Muon do not."""
    momentum: Annotated[float, Interval(ge=0, lt=1)] = 0.0
    """SGD momentum."""
    muon_momentum: Annotated[float, Interval(ge=0, lt=1)] = 0.95
    """Decay rate of Muon's momentum."""
    max_grad_norm: Annotated[float, Interval(ge=0, le=1e9)] = 1.0
    """Gradients are clipped to this global norm over all stages; 0 disables clipping. With local steps, each stage is
    clipped alone, to max_grad_norm / sqrt(stages)."""
    schedule: Literal["cosine", "constant", "wsd"] = "cosine"
    """Learning rate after the warm-up: `constant`; `cosine` down to min_lr_ratio at the last step; or `wsd` (warm-up,
    stable, decay), which is constant until decay_start and then falls linearly to the same."""
    warmup_steps: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 10
    """Steps of linear warm-up. With model.pretrained, the default is a twentieth of train.steps, at most 100."""
    min_lr_ratio: Annotated[float, Interval(ge=0, le=1)] = 0.1
    """Learning rate after the decay, relative to the peak. With 0, the rate decays to zero."""
    schedule_start: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """The updates before the schedule begins. To warm up and decay anew after a resume, set it to the updates of the
    checkpoint. `tessera host --continue` does so."""
    decay_start: Annotated[int, Interval(ge=0, le=1_000_000_000)] | None = None
    """`wsd`: the updates before the decay. Empty: nine tenths of the schedule. `tessera set` also takes `now`."""
    decay_embeddings: bool = True
    """Whether weight_decay applies to the token embedding. This does not affect the head."""
    embedding_lr_ratio: Annotated[float, Interval(gt=0, le=1_000)] = 1.0
    """Learning rate of the token embedding, relative to `lr`. With the root of the hidden size, a new embedding learns
    about as fast as the other matrices."""
    options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of a custom optimizer."""


@dataclass(frozen=True, kw_only=True)
class OptimizerConfig(OptimizerSettings):
    """The settings, and what the driver has found out about a custom optimizer."""

    source_hash: str = ""
    """The hash of a custom optimizer's source. No machine runs another."""
    description: dict[str, Any] = field(default_factory=dict, hash=False)
    """What a custom optimizer has stated at the start, for the processes that do not import it."""


AVERAGING_BITS = (32, 16, 8, 4, 2)


@dataclass(frozen=True)
class AveragingSettings:
    """How often the replicas of a stage average, and how exactly."""

    interval: Annotated[int, Interval(ge=1, le=1_000)] = 1
    """Steps of a full round. 1: replicas average their gradients in every step. Above 1, each takes up to this many
    steps on its own microbatches, and then they average their weights (DiLoCo). That sends far fewer bytes, but the
    model needs more tokens."""
    bits: Annotated[int, Interval(ge=2, le=32)] = 32
    """Bits of each value when replicas average: 32, 16, 8, 4 or 2."""
    outer_lr: Annotated[float, Interval(gt=0, le=10)] = 0.6
    """With an interval above 1: learning rate of the outer step that ends a round. Rounds shorter than both the
    interval and 16 steps are nearer to the plain mean of the weights, which has rate 1 and no momentum. A new
    model's default is 0.8 with AdamW or Muon."""
    outer_momentum: Annotated[float, Interval(ge=0, lt=1)] = 0.65
    """Momentum of that step, with `nesterov`."""
    growth: Annotated[float, Interval(ge=0, le=1_000)] = 0.0625
    """Keeps rounds short while the loss falls fast: a round's length is at most 1 plus this fraction of the steps
    before it. 0: no such limit."""
    flowing: bool = False
    """Inner steps overlap, a contributor's late work is dropped, and parts of the average are clipped. It applies to
    open runs with an interval above 1 that reserve their last stage, without `consensus.liars` or preference pairs,
    and is their default. All other runs count each microbatch exactly once."""
    outer_optimizer: str = "nesterov"
    """With an interval above 1: the optimizer whose step ends a round. `nesterov`, or the name of a custom one."""
    outer_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of a custom outer optimizer."""

    @property
    def has_local_steps(self) -> bool:
        """Whether replicas update their weights on their own, also in rounds of a single step."""
        return self.interval > 1


@dataclass(frozen=True, kw_only=True)
class AveragingConfig(AveragingSettings):
    """The settings, and what the driver has found out about a custom outer optimizer."""

    outer_hash: str = ""
    """The hash of a custom outer optimizer's source. No machine runs another."""
    outer_description: dict[str, Any] = field(default_factory=dict, hash=False)
    """What a custom outer optimizer has stated at the start, for the processes that do not import it."""


@dataclass(frozen=True)
class CodecOverride:
    """Values for one boundary between two stages that replace the common ones."""

    who: str = ""
    """The boundary: `boundary-2` is that between stage 2 and stage 3."""
    name: str | None = None
    """Codec."""
    forward: Literal["int8", "int4"] | None = None
    """Type of activations."""
    backward: Literal["int8", "int4"] | None = None
    """Type of gradients."""
    block_size: Annotated[int, Interval(ge=8, le=65_536)] | None = None
    """Values that share a range and an offset."""
    ratio: Annotated[float, Interval(ge=4, le=1000)] | None = None
    """How many times fewer bytes than with bf16 `transform` sends."""
    dtype: Literal["model", "fp32", "bf16"] | None = None
    """Type of the values that `dense` sends."""


@dataclass(frozen=True)
class CodecSettings:
    """How activations and their gradients travel between stages."""

    name: str = "dense"
    """`dense`: all values, exactly. `quantized`: as integers of 8 or 4 bits, the default with mesh.profile=wan.
    `transform`: far fewer bytes; above 6x, the boundaries become a part of a new model. Other names are custom codecs.
    Without a name, `ratio`, `bits`, `forward`, `backward`, `block_size` or `dtype` selects the codec that uses
    it."""
    forward: Literal["int8", "int4"] = "int8"
    """`quantized`: type of activations. int4 needs about half the bytes, but the model learns less from each token."""
    backward: Literal["int8", "int4"] = "int8"
    """`quantized`: type of gradients."""
    block_size: Annotated[int, Interval(ge=8, le=65_536)] = 64
    """`quantized`: the most neighbouring values that share a range and an offset, 3 bytes together. Smaller blocks are
    more accurate."""
    ratio: Annotated[float, Interval(ge=4, le=1000)] = 16.0
    """`transform`: how many times fewer bytes than with bf16, in both directions together. With model.pretrained, the
    default is 4; more needs a calibration, which the run does by itself, and 8 is the most."""
    dtype: Literal["model", "fp32", "bf16"] = "model"
    """`dense`: type of the values sent. `model`: that of model.dtype."""
    overrides: list[CodecOverride] = field(default_factory=list, hash=False)
    """Other values for single boundaries, such as a slow one. Later entries override earlier ones."""
    calibration_tokens: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """`transform` above 4x with model.pretrained: tokens of the run's data from which the codec learns before the first
    update, in up to 256 steps on top of train.steps. 0: 16 times the hidden size."""
    bits: Annotated[float, Interval(ge=0, le=8)] = 0.0
    """`transform` with model.pretrained: bits of a value in each direction, from 3 to 8, in the place of `ratio` and
    without a calibration. It is meant for two stages, and the planner chooses no more. 0: `ratio` decides."""
    rotate: bool = False
    """`transform` for a new model, up to 6x: activations are rotated before they are rounded, and gradients get
    half of the bits. The model learns more from the same bytes."""
    predicted_ids: Annotated[int, Interval(ge=0, le=65_536)] | None = None
    """`transform` for a new model, up to 6x: token ids below this have a prediction of their own, which makes
    their rounding more accurate. Empty: 1,024."""
    options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of a custom codec."""

    @property
    def custom_name(self) -> str:
        """The name of the run's custom codec, which may be that of single boundaries; empty without one."""
        names = (self.name, *(override.name or "" for override in self.overrides))
        return next((name for name in names if is_custom("codec", name)), "")

    @property
    def even_bits(self) -> float:
        """`bits` if the codec follows it, and else 0."""
        return self.bits if self.name == "transform" else 0.0


@dataclass(frozen=True, kw_only=True)
class CodecConfig(CodecSettings):
    """The settings, with when the codec calibrates and what the driver has found out about a custom one."""

    calibration_steps: list[Annotated[int, Interval(ge=0, le=2_000_000_000)]] = field(default_factory=list, hash=False)
    """The steps that calibrate in a resumed run. They depend on those that its checkpoint has behind it."""
    source_hash: str = ""
    """The hash of a custom codec's source. No machine runs another."""
    description: dict[str, Any] = field(default_factory=dict, hash=False)
    """What a custom codec has stated at the start, for the processes that do not import it."""

    def at(self, boundary: int) -> CodecConfig:
        """Return the settings of the boundary between stage `boundary` and the next one, without `overrides`."""
        return apply_overrides(self, {f"boundary-{boundary}"})


DENSE = CodecConfig(name="dense")
"""Tensors between stages keep all their bits."""
INT8 = CodecConfig(name="quantized")
"""Tensors between stages are rounded to 8 bits."""


@dataclass(frozen=True)
class LayoutSettings:
    """Pipeline stages and their replicas. All participants of a run share these settings."""

    stages: Annotated[int, Interval(ge=1, le=1_000)] = 4
    """Pipeline stages; each is a contiguous range of layers. By default, `tessera host` chooses."""
    layers_per_stage: list[Annotated[int, Interval(ge=1, le=1_000)]] = field(default_factory=list)
    """The layers of each stage, for participants of different speed or memory: `[1, 4, 3]`. Empty: the largest stage is
    as small as possible, unless `tessera host` chooses. `tessera plan` finds good numbers."""
    replicas: Annotated[int, Interval(ge=1, le=1_000)] = 2
    """The replicas that each stage needs to start."""
    spares: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """Standby participants that the launcher starts for each stage. They follow its state without training, and take
    over when all its replicas have failed. Clubs and invited runs ignore it."""
    rebalance: bool = True
    """Move replicas from stages with spare throughput to stages that limit the run."""
    max_model_share: Annotated[float, Interval(gt=0, le=1)] = 0.5
    """Largest share of the model's parameters that one participant or group may hold, in all its stages together.
    A site that starts with more only gets a warning. It has no effect with one stage. On your own machines, the
    default admits the largest stage."""
    group_sites: bool = True
    """The participants of one site have one share together. `false`: each has its own, unless `--site` groups
    them."""
    guests_choose_stage: bool = False
    """Let guests choose among their allowed stages, by asking or by having memory for only one."""
    reserved_stages: list[Annotated[int, Interval(ge=-1_000, le=1_000)]] = field(default_factory=list)
    """Stages that only founders get; -1 is the last one. With any, the run is open: `tessera ticket --public` lets
    strangers join as contributors, which never vote."""
    holders: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """Founders that the launcher starts on the CPU for each stage that is not reserved, beside its replicas. They keep
    its state, write its checkpoints and feed newcomers, and train only if nobody else can. With 2, an open run's
    default, it goes on while one is off. It has no effect in a closed run."""
    majority_cuts: bool = False
    """Labs that found a club in advance get a cut for each majority of them, and train with whoever has cards."""
    lost_lab_wait_s: Annotated[float, Interval(ge=0, le=100_000_000), Unit("s")] = 3600.0
    """With `majority_cuts`, how long the others wait for a lab that has gone before its newest steps were in a
    checkpoint. They then give those steps up."""
    max_replicas: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """On a Ray cluster, the run grows to `stages` times this many participants as nodes come, and asks the autoscaler
    for them. Newcomers go to the slowest stage. 0: it only replaces those that it loses."""

    @property
    def has_holders(self) -> bool:
        """Whether the run is open, and its open stages have holders."""
        return bool(self.holders and self.reserved_stages)

    def holders_of(self, stage: int) -> int:
        """Return the number of holders with which a stage begins."""
        return self.holders if self.has_holders and stage not in self.reserved else 0

    @property
    def founders(self) -> int:
        """The number of participants with which the run begins: the replicas and the holders of all stages."""
        return sum(self.replicas + self.holders_of(stage) for stage in range(self.stages))

    @property
    def reserved(self) -> tuple[int, ...]:
        """The numbers of `reserved_stages`, counted from the first stage; empty unless the run is open."""
        return tuple(sorted({stage % self.stages for stage in self.reserved_stages}))


@dataclass(frozen=True, kw_only=True)
class LayoutConfig(LayoutSettings):
    """The settings, and the one choice that has to wait until the sizes of the stages are known."""

    auto_share: bool = False
    """Whether `max_model_share` is still to be raised to the largest stage, because nobody has asked for a limit."""
