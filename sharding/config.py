"""Settings that the participants of a run share: model, optimizer, stages, tensors between stages.

`local_config.py` has those that each participant decides; `orchestrator/config/run_config.py` has all sections.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated, Any, Literal

from annotated_types import Interval, Unit

from sharding.architecture import Architecture, LayerCosts, parse_architecture
from sharding.block_layers import BlockLayers, parse_block_layers
from sharding.codec_ends import CodecEnds, parse_codec_ends
from sharding.dropout_rates import dropout_rates
from sharding.length_switch import LengthSwitch, length_switch
from sharding.overrides import apply_overrides
from sharding.parts import is_custom

FrozenType = Literal["model", "bf16", "int8", "int6", "nf4", "published"]
PresetName = Literal["tiny-1.5m", "small-6m", "10m", "50m", "125m", "350m", "1b", "3b", "8b"]


@dataclass(frozen=True)
class ModelSettings:
    """The model. Values not given come from the preset, from the pretrained model, or from `config`."""

    preset: PresetName = "tiny-1.5m"
    """Named model size. The settings below start from it."""
    vocab_size: Annotated[int, Interval(ge=0, le=10_000_000)] = 0
    """Number of token ids of a new model. 0: that of the tokenizer. With `config`, the default is its number."""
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
    """Type of parameters and activations, unless `local.dtype` sets another. The optimizer keeps fp32 master
    weights."""
    pretrained: str = ""
    """Start from this causal language model: a name on the Hugging Face Hub, or a folder with safetensors. It decides
    the sizes, and is the default of `data.tokenizer`. Empty: random values."""
    revision: str = ""
    """Branch, tag or commit of `pretrained` or `config` on the Hub. Empty: `main`."""
    lora_rank: Annotated[int, Interval(ge=0, le=4096)] = 0
    """Freeze the pretrained weights, and train LoRA adapters of this rank. 0: train all weights."""
    lora_alpha: Annotated[float, Interval(gt=0, le=100_000)] = 8.0
    """An adapter's output is multiplied by lora_alpha / lora_rank. Training takes twice the rank by default."""
    lora_targets: list[str] = field(default_factory=lambda: ["q_proj", "v_proj"], hash=False)
    """The matrices that get an adapter, by peft's names: q_proj, k_proj, v_proj, o_proj, gate_proj, up_proj and
    down_proj in a Llama. Training takes `all-linear` by default."""
    family: Literal["llama", "mistral", "qwen2", "qwen3"] = "llama"
    """`qwen2` has biases of queries, keys and values. `qwen3` has QK-norm, which bounds the attention logits."""
    head_dim: Annotated[int, Interval(ge=0, le=100_000)] = 0
    """Size of an attention head. 0: hidden_size / num_heads."""
    rope_scaling: Literal["none", "linear", "llama3", "yarn"] = "none"
    """How rotary positions are stretched to longer texts."""
    rope_factor: Annotated[float, Interval(ge=1, le=1e6)] = 1.0
    """How far they are stretched."""
    rope_original_positions: Annotated[int, Interval(ge=1, le=1_000_000_000)] = 8192
    """`llama3`, `yarn`: the context before stretching. The default is that of the pretrained model or the resumed
    checkpoint."""
    rope_low_freq_factor: Annotated[float, Interval(gt=0, le=1e6)] = 1.0
    """`llama3`: frequencies with fewer turns within the original positions are stretched in full."""
    rope_high_freq_factor: Annotated[float, Interval(gt=0, le=1e6)] = 4.0
    """`llama3`: those with more turns are not stretched."""
    max_positions: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """The longest text that the model is made for. `pretrained` or a checkpoint sets it."""
    sliding_window: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """How many tokens attention sees; 0 for all. `pretrained` sets it, and `train.seq_len` cannot be larger."""
    tie_embeddings: bool = False
    """Whether the head of `pretrained` is its embedding. Full fine-tuning and `trained_tokens` train them apart."""
    pad_token_id: Annotated[int, Interval(ge=-1, le=10_000_000)] = -1
    """The token whose embedding gets no gradient; -1 for none. `pretrained` sets it, and `config` does not."""
    block: str = ""
    """Name of a custom decoder block, or `module:attribute`. Empty: that of `family`."""
    block_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of its class."""
    frozen: FrozenType = "model"
    """How LoRA's frozen weights are held. `model`: in the compute type. `bf16` takes 2 bytes per parameter, `int8`
    1.06, `int6` 0.81, and `nf4` 0.56 (QLoRA; needs the extra `nf4`). A model in FP8, MXFP4 or compressed-tensors keeps
    its format by default: `published`."""
    lora_dropout: Annotated[float, Interval(ge=0, le=0.9)] = 0.0
    """Dropout probability of an adapter's inputs."""
    dropout: bool = False
    """Whether the rates of dropout, layer drop and router jitter in transformers' config take effect. That is the
    default if it has any."""
    trained_tokens: list[Annotated[int, Interval(ge=0, le=10_000_000)]] = field(default_factory=list, hash=False)
    """With LoRA: token ids whose rows of the embedding and the head are trained, too. A new run adds the data's special
    tokens that the model has never learned."""
    adapter: str = ""
    """Continue this LoRA adapter of peft: a folder, or a name on the Hub. It decides rank, scale and targets. Each
    machine needs it, unless the run resumes."""
    implementation: Literal["auto", "transformers"] = "auto"
    """What computes a pretrained model. `auto` prefers the built-in decoder, and `transformers` always uses that
    library's modules."""
    mask_documents: bool = False
    """A token of plain text attends only to its own document. It needs `next-token`. For conversations, see
    `data.packing`."""
    separator_id: Annotated[int, Interval(ge=-1, le=10_000_000)] = -1
    """The token id at which `mask_documents` divides a text, and generation ends. -1: the token in which the documents
    end."""
    config: str = ""
    """Train this architecture of transformers from random values: a config.json, a model's folder, or a name on the
    Hub. It decides the sizes, and its tokenizer, if it has one, is the default of `data.tokenizer`."""

    train_routers: bool = False
    """Whether the routers of a mixture of experts learn. That is the default, except with LoRA."""
    expert_balance: Annotated[float, Interval(ge=0, le=10)] | None = None
    """With `train_routers`: the weight of the auxiliary loss that balances the experts, or the rate of the bias in a
    family that has one. Empty: that of a config that uses it, else 0.001, or 0.1 for a new model's loss. 0: none."""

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
    attention_dropout: Annotated[float, Interval(ge=0, le=1)] = 0.0
    """The config's rate for attention probabilities, in a model that the built-in decoder computes."""
    architecture: str = field(default="", repr=False)
    """The description of a model that is computed with transformers' modules; see `sharding.architecture`."""
    layer_costs: list[Annotated[int, Interval(ge=0, le=10**15)]] = field(default_factory=list, hash=False)
    """The `LayerCosts` of such a model's kinds of layers, one after the other."""
    sublayers: str = field(default="", repr=False)
    """What tensor parallelism splits in such a model's layers; see `sharding.sublayers`."""
    splits_tokens: bool | None = None
    """Whether context parallel ranks can divide such a model's rows. Empty: it has not been tried."""
    transformers_version: str = ""
    """The version of transformers that all machines of such a run must have, without its last number."""

    @property
    def generic(self) -> Architecture | None:
        """The model's description, unless the built-in decoder computes it. Raises ValueError if it is damaged."""
        return parse_architecture(str(self.architecture)) if self.architecture else None

    @property
    def position_limit(self) -> int:
        """The most tokens of a text that the model can compute; 0 for any number."""
        return self.generic.position_limit if self.generic else 0

    @property
    def length_switch(self) -> LengthSwitch | None:
        """Where the model's positions begin to depend on the length of a text, if they do."""
        return length_switch(self.generic.config) if self.generic else None

    def measured(self, layers: range) -> list[LayerCosts]:
        """Return the costs of these layers if they were measured, which is so for transformers' modules."""
        size = len(LayerCosts._fields)
        kinds = self.generic.layers if self.generic and self.layer_costs else ()
        return [
            LayerCosts(*self.layer_costs[size * kind : size * (kind + 1)]) for kind in kinds[layers.start : layers.stop]
        ]


@dataclass(frozen=True, kw_only=True)
class CustomLayerFacts:
    """What the driver measures of a user's layers, for the processes that never import that code."""

    block_hash: str = ""
    """The hash of the custom block's source. No machine runs another."""
    block_sizes: list[Annotated[int, Interval(ge=1, le=10**12)]] = field(default_factory=list, hash=False)
    """The number of values in each of the block's parameters, for each different set of them that layers have."""
    block_flops: Annotated[int, Interval(ge=0, le=10**15)] = 0
    """The FLOPs of the block's forward pass, for one token, as the mean of the layers."""
    block_activations: Annotated[int, Interval(ge=0, le=10**12)] = 0
    """The bytes that the block keeps of a token for the backward pass, in fp32."""
    block_layers: str = field(default="", repr=False)
    """The description of the custom block in each layer; see `sharding.block_layers`."""
    codec_ends: str = ""
    """The sender and the receiver of a custom codec, which are layers of the model, as JSON."""
    codec_code_hash: str = ""
    """The hash of the user's code that those two use, without comments; empty if it is not known."""

    @property
    def custom(self) -> BlockLayers | None:
        """What `block_layers` describes, once a custom block is measured. Raises ValueError if it is damaged."""
        return parse_block_layers(str(self.block_layers)) if self.block_layers else None

    @property
    def ends(self) -> CodecEnds | None:
        """What `codec_ends` describes, if anything. Raises ValueError if it is damaged."""
        return parse_codec_ends(str(self.codec_ends)) if self.codec_ends else None


@dataclass(frozen=True)
class ModelConfig(CustomLayerFacts, PretrainedFacts, ModelSettings):
    """The model of a run: its settings, and what the driver has found out about its files and its custom layers."""

    @property
    def has_custom_layers(self) -> bool:
        """Whether a user's code computes some of the model."""
        return bool(self.block or self.codec_ends)

    @property
    def generic(self) -> Architecture | None:
        """The model's description, with its routers as this run holds them."""
        described = super().generic
        return described.with_trained_routers if described and self.train_routers else described

    @property
    def dropout_rates(self) -> dict[str, float]:
        """The rates of dropout and noise in transformers' config, whether `dropout` is on or not."""
        return dropout_rates(self.generic.config if self.generic else {"attention_dropout": self.attention_dropout})

    @property
    def has_dropout(self) -> bool:
        """Whether the layers draw random numbers while they train. That of LoRA's adapters does not count."""
        if self.custom is not None:
            return any(kind.is_random for kind in self.custom.kinds)
        return self.dropout and bool(self.dropout_rates)

    @property
    def balanced_layers(self) -> frozenset[int]:
        """The layers with experts whose routers learn."""
        return self.generic.routed_layers if self.generic and self.train_routers else frozenset()

    @property
    def balance_strength(self) -> float:
        """`expert_balance`, or the family's value; 0 unless routers learn."""
        if self.generic is None or not self.balanced_layers:
            return 0.0
        if self.expert_balance is None:
            return self.generic.usual_balance(is_new=not self.is_pretrained)
        return self.expert_balance

    @property
    def moves_biases(self) -> bool:
        """Whether each commit moves the balancing biases of its routers."""
        return bool(self.balance_strength and self.generic and self.generic.has_balancing_bias)

    @property
    def boundary_width(self) -> int:
        """The values of a token that travel between stages. A few architectures have several residual streams."""
        if self.ends is not None:
            return self.ends.width
        return self.generic.width if self.generic else self.hidden_size

    @property
    def can_pack(self) -> bool:
        """Whether the layers can keep several texts in one row apart."""
        if self.custom is not None:
            return self.custom.takes_any_length
        return self.generic.can_pack if self.generic else True

    @property
    def can_be_served(self) -> bool:
        """Whether stages can generate with it. A custom codec's layers cannot, nor a block of one length."""
        return not self.codec_ends and (self.custom is None or self.custom.takes_any_length)

    @property
    def is_pretrained(self) -> bool:
        """Whether the run starts from a pretrained model. A machine that does not have it knows only its hash."""
        return bool(self.pretrained or self.pretrained_hash)

    @property
    def is_new_architecture(self) -> bool:
        """Whether transformers' modules start from random values. A machine that joins has only their description."""
        return bool(self.config or (self.architecture and not self.is_pretrained))


NO_OWN_BLOCK: dict[str, Any] = {name: value for name, value in vars(ModelConfig()).items() if name.startswith("block")}
"""The values of the `block*` fields in a model without a custom block."""


@dataclass(frozen=True)
class ParameterGroup:
    """The parameters that have a learning rate or a weight decay of their own."""

    match: str = ""
    """A part of their names in transformers, peft or Tessera, with `*` for any text: `layers.0`, `*_proj.weight`."""
    lr_ratio: Annotated[float, Interval(ge=0, le=1_000_000)] | None = None
    """Their learning rate, relative to `lr`. With 0, they stay as they are."""
    weight_decay: Annotated[float, Interval(ge=0, le=100)] | None = None
    """Their weight decay, also for norms and biases."""


@dataclass(frozen=True)
class OptimizerSettings:
    """The optimizer and its learning rate schedule."""

    name: str = "adamw"
    """`adamw`, `sgd`, `muon`, or the name of a custom optimizer. `muon` uses AdamW for embedding, head and norms."""
    lr: Annotated[float, Interval(ge=0, le=100)] = 3e-3
    """Peak learning rate, on AdamW's scale also for Muon. With model.pretrained, the default is 2e-5, and 2e-4 with
    LoRA; `dpo` takes a tenth of that."""
    beta1: Annotated[float, Interval(ge=0, lt=1)] = 0.9
    """Decay rate of AdamW's first moment."""
    beta2: Annotated[float, Interval(ge=0, lt=1)] = 0.95
    """Decay rate of AdamW's second moment. With local steps, a new model's default is 0.99."""
    eps: Annotated[float, Interval(ge=1e-30, le=1)] = 1e-8
    """Added to AdamW's denominator."""
    weight_decay: Annotated[float, Interval(ge=0, le=100)] = 0.1
    """Weight decay of matrices; norms and biases do not decay. Only SGD adds it to the gradient."""
    momentum: Annotated[float, Interval(ge=0, lt=1)] = 0.0
    """SGD momentum."""
    muon_momentum: Annotated[float, Interval(ge=0, lt=1)] = 0.95
    """Decay rate of Muon's momentum."""
    max_grad_norm: Annotated[float, Interval(ge=0, le=1e9)] = 1.0
    """Gradients are clipped to this global norm; 0 disables that. With local steps, each stage is clipped to
    max_grad_norm / sqrt(stages)."""
    schedule: str = "cosine"
    """Learning rate after the warm-up: `constant`; `cosine` down to min_lr_ratio; `linear`, as in transformers'
    Trainer; or `wsd`, which is constant until decay_start and then falls linearly. A custom schedule's name replaces
    the warm-up, too."""
    warmup_steps: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 10
    """Steps of linear warm-up. With model.pretrained, the default is a twentieth of train.steps, at most 100."""
    min_lr_ratio: Annotated[float, Interval(ge=0, le=1)] = 0.1
    """Learning rate after the decay, relative to the peak. With `linear`, the default is 0."""
    schedule_start: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """The updates before the schedule begins. To warm up anew after a resume, set it to those of the checkpoint."""
    decay_start: Annotated[int, Interval(ge=0, le=1_000_000_000)] | None = None
    """`wsd`: the updates before the decay. Empty: nine tenths of the schedule. `tessera set` also takes `now`."""
    decay_embeddings: bool = True
    """Whether weight_decay applies to the token embedding."""
    embedding_lr_ratio: Annotated[float, Interval(gt=0, le=1_000)] = 1.0
    """Learning rate of the token embedding, relative to `lr`. The square root of the hidden size suits a new
    embedding."""
    options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of a custom optimizer."""
    schedule_options: dict[str, Any] = field(default_factory=dict, hash=False)
    """Keyword arguments of a custom schedule."""
    groups: list[ParameterGroup] = field(default_factory=list, hash=False)
    """Other rates and decay for some parameters. A later entry overrides what an earlier one sets."""
    ema: Annotated[float, Interval(ge=0, lt=1)] = 0.0
    """Decay rate of a moving average of the weights, which validation, answers and exports then get. 0: none."""


@dataclass(frozen=True, kw_only=True)
class OptimizerConfig(OptimizerSettings):
    """The settings, and what the driver has found out about a custom optimizer, a custom schedule and the model."""

    source_hash: str = ""
    """The hash of a custom optimizer's source. No machine runs another."""
    description: dict[str, Any] = field(default_factory=dict, hash=False)
    """What a custom optimizer has stated at the start, for the processes that do not import it."""
    schedule_table: str = field(default="", repr=False)
    """The values of a custom schedule; see `sharding.plan.schedule_table`."""
    tables: list[str] = field(default_factory=list, hash=False)
    """The parameters that have the shape of a matrix, but are no weights; see `sharding.optimizers.tables`."""


AVERAGING_BITS = (32, 16, 8, 4, 2)


@dataclass(frozen=True)
class AveragingSettings:
    """How often the replicas of a stage average, and how exactly."""

    interval: Annotated[int, Interval(ge=1, le=1_000)] = 1
    """Steps of a round. 1: replicas average their gradients in every step. Above 1, they take local steps and average
    their weights, as in DiLoCo. That needs far less bandwidth, but more tokens."""
    bits: Annotated[int, Interval(ge=2, le=32)] = 32
    """Bits of each value when replicas average: 32, 16, 8, 4 or 2."""
    outer_lr: Annotated[float, Interval(gt=0, le=10)] = 0.6
    """Learning rate of the outer step that ends a round of local steps. Short rounds stay nearer to the plain mean. A
    new model's default is 0.8 with AdamW or Muon."""
    outer_momentum: Annotated[float, Interval(ge=0, lt=1)] = 0.65
    """Momentum of that step, with `nesterov`."""
    growth: Annotated[float, Interval(ge=0, le=1_000)] = 0.0625
    """Keeps early rounds short: a round has at most 1 plus this fraction of the steps before it. 0: no limit."""
    flowing: bool = False
    """Local steps overlap, late work is dropped, and the average is clipped. It applies by default to open runs with
    local steps that reserve their last stage, without `consensus.liars` or `dpo`."""
    outer_optimizer: str = "nesterov"
    """The optimizer of the outer step: `nesterov`, or the name of a custom one."""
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
    """`dense` sends all values exactly. `quantized` sends 8 or 4 bits, and is the default with mesh.profile=wan.
    `transform` sends far fewer bytes; above 6x, it becomes a part of a new model. Other names are custom codecs.
    Without a name, `ratio`, `bits`, `forward`, `backward`, `block_size` or `dtype` selects the codec that uses it."""
    forward: Literal["int8", "int4"] = "int8"
    """`quantized`: type of activations. int4 needs about half the bytes, but the model learns less from each token."""
    backward: Literal["int8", "int4"] = "int8"
    """`quantized`: type of gradients."""
    block_size: Annotated[int, Interval(ge=8, le=65_536)] = 64
    """`quantized`: the most values that share 3 bytes of range and offset. Smaller blocks are more accurate."""
    ratio: Annotated[float, Interval(ge=4, le=1000)] = 16.0
    """`transform`: how many times fewer bytes than with bf16. With model.pretrained, the default is 4, and the run
    calibrates for up to 8."""
    dtype: Literal["model", "fp32", "bf16"] = "model"
    """`dense`: type of the values sent. `model`: that of model.dtype. If all GPUs compute in bf16, that is the
    default."""
    overrides: list[CodecOverride] = field(default_factory=list, hash=False)
    """Other values for single boundaries. Later entries win."""
    calibration_tokens: Annotated[int, Interval(ge=0, le=1_000_000_000)] = 0
    """The tokens on which a pretrained model's codec calibrates, in up to 256 further steps. 0: 16 times the hidden
    size."""
    bits: Annotated[float, Interval(ge=0, le=8)] = 0.0
    """`transform` with model.pretrained and two stages: bits per value, from 3 to 8, without a calibration. 0: `ratio`
    decides."""
    rotate: bool = False
    """`transform` for a new model, up to 6x: rotate activations before rounding, so that the model learns more from the
    same bytes."""
    predicted_ids: Annotated[int, Interval(ge=0, le=65_536)] | None = None
    """`transform` for a new model, up to 6x: token ids below this are rounded more accurately, by a prediction of their
    own. Empty: 1,024."""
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
        return apply_overrides(self, {f"boundary-{boundary}"}) if self.overrides else self


DENSE = CodecConfig(name="dense")
"""Tensors between stages keep all their bits."""
INT8 = CodecConfig(name="quantized")
"""Tensors between stages are rounded to 8 bits."""


@dataclass(frozen=True)
class LayoutSettings:
    """Pipeline stages and their replicas. All participants of a run share these settings."""

    stages: Annotated[int, Interval(ge=1, le=1_000)] = 4
    """Pipeline stages, each a range of layers. By default, `tessera train` and `host` choose."""
    layers_per_stage: list[Annotated[int, Interval(ge=1, le=1_000)]] = field(default_factory=list)
    """The layers of each stage, such as `[1, 4, 3]`. Empty: the largest stage is as small as possible. `tessera plan`
    finds good numbers."""
    replicas: Annotated[int, Interval(ge=1, le=1_000)] = 2
    """The replicas that each stage needs to start."""
    spares: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """Standby participants for each stage, which follow its state and take over when all its replicas have failed.
    Clubs and invited runs ignore it."""
    rebalance: bool = True
    """Move replicas from stages with spare throughput to stages that limit the run."""
    max_model_share: Annotated[float, Interval(gt=0, le=1)] = 0.5
    """Largest share of a split model that one participant or group may hold. A site that starts with more only gets a
    warning. On your own machines, the default admits the largest stage."""
    group_sites: bool = True
    """The participants of one site have one share together. `false`: each has its own, unless `--site` groups
    them."""
    guests_choose_stage: bool = False
    """Let guests choose among their allowed stages, by asking or by having memory for only one."""
    reserved_stages: list[Annotated[int, Interval(ge=-1_000, le=1_000)]] = field(default_factory=list)
    """Stages that only founders get; -1 is the last one. With any, the run is open to strangers."""
    holders: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """In an open run: founders on the CPU that keep each unreserved stage's state, and train only if nobody else can.
    The default there is 2, so that one may be off."""
    majority_cuts: bool = False
    """Labs that found a club in advance get a cut for each majority of them, and train with whoever has GPUs."""
    lost_lab_wait_s: Annotated[float, Interval(ge=0, le=100_000_000), Unit("s")] = 3600.0
    """With `majority_cuts`, how long the others wait for a lost lab before they give up its unsaved steps."""
    max_replicas: Annotated[int, Interval(ge=0, le=1_000)] = 0
    """On a Ray cluster, the run grows to `stages` times this many participants, and asks the autoscaler for nodes. 0:
    it only replaces those that it loses."""

    def holders_of(self, stage: int) -> int:
        """Return the number of holders with which a stage begins."""
        return self.holders if self.reserved and stage not in self.reserved else 0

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
