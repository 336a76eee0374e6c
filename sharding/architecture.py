"""The description of a model that is computed with transformers' modules. Does not import torch.

`sharding.inspection` writes it when a run starts, and it travels as the text `model.architecture`. With it, planners,
participants and exports know every tensor of every layer without transformers, and without the model's files.

Layers with the same tensors share a *kind*. Each tensor has three names: its `path` in transformers' modules, its
`stored` name in the files, and its `name` as a parameter of a stage.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Annotated, Any, NamedTuple

from annotated_types import Interval

Size = Annotated[int, Interval(ge=1, le=10**10)]
Count = Annotated[int, Interval(ge=0, le=4096)]
ALL_LINEAR = "all-linear"

# These stand for the number of the layer and of the expert in the name that a tensor has in the model's files.
LAYER = "<layer>"
EXPERT = "<expert>"

EXACT_TERMS = 3
"""Every fp32 value is the sum of this many bf16 values."""
BALANCING_BIASES = ("e_score_correction_bias", "expert_bias")
"""transformers' names of the bias by which a router balances its experts without a loss."""
USUAL_BALANCE = 0.001
"""The rate of that bias in DeepSeek-V3, and the weight of the auxiliary loss in most configs that have one."""
NEW_MODELS_BALANCE = 0.1
"""The weight for random routers, which collapse under the usual one; see `scripts/bench experts`. For 48 layers and 8
experts a token, it is about the 0.01 that Switch Transformer gives each layer."""
BALANCE_WEIGHTS = ("router_aux_loss_coef", "aux_loss_coef", "moe_loss_weight")
"""The names that configs have for the weight of the auxiliary loss."""
BALANCE_SWITCH = "output_router_logits"
"""transformers adds the auxiliary loss only if this is true."""


def config_value(config: Mapping[str, Any], *names: str) -> Any:
    """Return what a config.json has for its text model under one of these names, or None."""
    text = config.get("text_config") or config
    sections = (text, text.get("ffn_config") or {})
    return next((section[name] for section in sections for name in names if name in section), None)


class Role(StrEnum):
    """How a stage holds and uses a tensor.

    No optimizer changes buffers and frozen routers, but a full fine-tuning must have them in its state, because a
    joiner gets nothing else. So they are parameters without a gradient, and flat, because vectors have no weight decay.
    """

    PLAIN = "plain"
    """A parameter that transformers' module uses as it is."""
    LINEAR = "linear"
    """The weight of a linear layer, which can be quantised and can have an adapter."""
    EXPERTS = "experts"
    """One such weight for each expert. It can be quantised, and has no adapter."""
    PART = "part"
    """Some rows of a parameter that the files have in several tensors."""
    ROUTER = "router"
    BUFFER = "buffer"
    """A buffer. It is kept as a sum of EXACT_TERMS terms, so that a stage that computes in bf16 does not round it."""


@dataclass(frozen=True)
class Stored:
    """Where the model's files have the values of a parameter."""

    name: str
    shape: tuple[int, ...]
    expert: int | None = None
    """The parameter's index in the first dimension, if the tensor holds all experts."""
    transposed: bool = False
    terms: int = 0
    """If not 0, the parameter is flat, and consists of this many terms whose sum is the tensor."""


@dataclass(frozen=True)
class TensorSpec:
    """One tensor of a layer or of an end of the model, or one of each expert."""

    path: str
    """The tensor's name in transformers' layer; outside the layers, that in the whole model."""
    shape: tuple[Size, ...]
    """The shape; that of a linear layer is (outputs, inputs)."""
    stored: str
    """The tensor's name in the model's files."""
    role: Role = Role.PLAIN
    transposed: bool = False
    """Whether the files have a matrix as (inputs, outputs)."""
    experts: Count = 0
    part: Count = 0
    """Counts the tensors of the files that transformers joins into one."""
    alias: str = ""
    """The name in a stage of a tensor outside the layers."""
    is_integer: bool = False
    is_trained: bool = False
    """Whether it belongs to a router that learns, and so is held like any other parameter."""

    @property
    def terms(self) -> int:
        """The number of terms whose sum the stage holds in place of this tensor; 0 for an ordinary parameter."""
        return 0 if self.is_trained else {Role.ROUTER: 1, Role.BUFFER: EXACT_TERMS}.get(self.role, 0)

    @property
    def is_balancing_bias(self) -> bool:
        """Whether it follows the loads of a layer's experts, and no gradient."""
        return self.path.rpartition(".")[2] in BALANCING_BIASES

    @property
    def held_shape(self) -> tuple[int, ...]:
        """The shape of the stage's parameter."""
        return (self.terms * math.prod(self.shape),) if self.terms else self.shape

    @property
    def size(self) -> int:
        """The number of values that a stage holds, those of all experts together."""
        return math.prod(self.held_shape) * max(1, self.experts)

    @property
    def module(self) -> str:
        """The path of the module that has it."""
        return self.path.rpartition(".")[0]

    def name(self, expert: int = 0) -> str:
        """Return the name of the stage's parameter, without `layers.N.`."""
        if self.role is Role.EXPERTS:
            return f"{self.path}_{self.part}.{expert}.weight"
        suffix = ""
        if self.terms:
            suffix = "_fixed"
        elif self.role is Role.PART:
            suffix = f"_{self.part}"
        return self.alias or self.path + suffix

    def is_target(self, targets: Collection[str]) -> bool:
        """Whether it gets an adapter. As in peft, a target is the end of a module's path."""
        return self.role is Role.LINEAR and any(
            target == ALL_LINEAR or f".{self.module}".endswith(f".{target}") for target in targets
        )

    def place(self, layer: int, expert: int) -> Stored:
        """Return where the files store this tensor for a layer and an expert."""
        name = self.stored.replace(LAYER, str(layer)).replace(EXPERT, str(expert))
        shape = self.shape[::-1] if self.transposed else self.shape
        if self.experts and EXPERT not in self.stored:
            return Stored(name, (self.experts, *shape), expert, self.transposed)
        return Stored(name, shape, None, self.transposed, self.terms)


@dataclass(frozen=True)
class LayerKind:
    """What the layers of one kind have in common."""

    label: str
    """transformers' word for it, such as `sliding_attention`."""
    tensors: tuple[TensorSpec, ...]
    """The layer's tensors, in the order of the stage's parameters."""

    @cached_property
    def by_name(self) -> dict[str, tuple[TensorSpec, int]]:
        """The tensor and the expert of each parameter."""
        return {
            tensor.name(expert): (tensor, expert) for tensor in self.tensors for expert in range(max(1, tensor.experts))
        }

    @cached_property
    def size(self) -> int:
        """The number of its parameters, without adapters."""
        return sum(tensor.size for tensor in self.tensors)

    @cached_property
    def matrices(self) -> list[TensorSpec]:
        """The weights that can be quantised."""
        return [tensor for tensor in self.tensors if tensor.role in (Role.LINEAR, Role.EXPERTS)]

    @cached_property
    def balancing_bias(self) -> TensorSpec | None:
        """The bias by which its router balances the experts, if it has one."""
        return next((tensor for tensor in self.tensors if tensor.is_balancing_bias), None)

    def with_trained_router(self) -> LayerKind:
        """Return this kind with a router that learns.

        A balancing bias becomes a buffer, because it moves by less than bf16 resolves.
        """

        def trained(tensor: TensorSpec) -> TensorSpec:
            if tensor.is_balancing_bias:
                return replace(tensor, role=Role.BUFFER)
            return replace(tensor, is_trained=True) if tensor.role is Role.ROUTER else tensor

        return replace(self, tensors=tuple(map(trained, self.tensors)))

    def shapes(self, rank: int, targets: Collection[str]) -> Iterator[tuple[str, tuple[int, ...]]]:
        """Yield the name and shape of each parameter in the stage's order, with adapters of this rank."""
        adapted = {tensor.module: tensor.shape for tensor in self.tensors if rank and tensor.is_target(targets)}
        last = {tensor.module: name for name, (tensor, _) in self.by_name.items()}
        for name, (tensor, _) in self.by_name.items():
            yield name, tensor.held_shape
            if tensor.module in adapted and last[tensor.module] == name:
                yield f"{tensor.module}.lora_A.weight", (rank, adapted[tensor.module][1])
                yield f"{tensor.module}.lora_B.weight", (adapted[tensor.module][0], rank)


class LayerCosts(NamedTuple):
    """What was measured of a kind of layer in fp32, without adapters. A pair is two tokens of one sequence."""

    flops: int
    """The FLOPs of a forward pass for each token, and below for each pair."""
    pair_flops: int
    matrix_flops: int
    """The part of `flops` that is matmuls with weights."""
    activations: int
    """The bytes that are kept for the backward pass for each token, and below for each pair."""
    pair_activations: int
    cache: int
    """The bytes of the cache for each token."""
    state: int
    """The bytes of the cache for each sequence, such as a recurrent state."""
    bf16_activations: int = 0
    """`activations` in bf16. They are more than half of fp32's, because norms and recurrent layers compute in fp32."""
    bf16_pair_activations: int = 0

    def kept(self, tokens: int, *, is_bf16: bool) -> int:
        """Return the bytes that are kept of each token of a sequence of this length."""
        if is_bf16:
            return self.bf16_activations + tokens * self.bf16_pair_activations
        return self.activations + tokens * self.pair_activations


@dataclass(frozen=True)
class Architecture:
    """A model's config, its tensors, and how it behaves."""

    config: dict[str, Any]
    """The content of config.json."""
    layers_path: str
    """The name of the list of layers in transformers' model."""
    kinds: tuple[LayerKind, ...]
    layers: tuple[Count, ...]
    """The kind of each layer."""
    first: tuple[TensorSpec, ...]
    """The tensors that are used before the first layer, beginning with the embedding."""
    last: tuple[TensorSpec, ...]
    """The tensors that are used after the last layer, ending with the head."""
    width: Size
    """The values of a token that go from one layer to the next."""
    returns: Count = 0
    """The length of the tuple that a layer returns; 0 if it returns a tensor."""
    logit_scale: float = 1.0
    logit_cap: float = 0.0
    """If not 0, the scaled logits z become cap * tanh(z / cap)."""
    has_towers: bool = False
    """Whether the model has parts that text does not pass, such as an encoder of images."""
    id_layers: Count = 0
    """This many of the first layers must be on the first stage, because some of them read the token ids."""
    can_pack: bool = False
    """Whether texts in one row stay apart if their positions restart."""
    can_roll_back: bool = False
    """Whether the last tokens can be removed from a cache."""
    takes_pieces: bool = True
    """Whether several tokens at once can follow those in a cache."""
    has_cache: bool = True
    """Whether stages can use transformers' cache. Otherwise generation computes the whole text for each token."""
    needs_positions: bool = False
    """Whether it has to be told the positions of the tokens that follow those in a cache."""
    position_limit: Annotated[int, Interval(ge=0, le=10**10)] = 0
    """The most tokens of a text, if it has a table of positions; else 0."""
    takes_bf16: bool = True
    """Whether transformers can compute its layers in bf16."""
    can_balance: bool = True
    """Whether its routers show which experts they choose."""
    unreached: tuple[str, ...] = ()
    """The modules that no gradient reaches, by their paths in a layer or in the model."""
    dense_tokens: Annotated[int, Interval(ge=0, le=10**10)] | None = None
    """The length of a text up to which those modules have no effect. None: they never have one."""

    @property
    def identity(self) -> object:
        """What two descriptions of the same model have in common, whichever release has made them.

        `model.pad_token_id` and `model.expert_balance` stand for the values that are left out.
        """
        config = {key: value for key, value in self.config.items() if key not in ("pad_token_id", BALANCE_SWITCH)}
        return config, self.kinds, self.layers, self.first, self.last

    @property
    def model_type(self) -> str:
        """transformers' name of the architecture."""
        return str(self.config.get("model_type"))

    @property
    def class_name(self) -> str:
        """The name of transformers' module, for messages."""
        return str(next(iter(self.config.get("architectures") or ()), self.model_type))

    @property
    def has_router(self) -> bool:
        """Whether it is a mixture of experts."""
        return bool(self.routed_layers)

    @cached_property
    def routed_layers(self) -> frozenset[int]:
        """The layers that have experts."""
        routes = [any(tensor.role is Role.ROUTER for tensor in kind.tensors) for kind in self.kinds]
        return frozenset(layer for layer, kind in enumerate(self.layers) if routes[kind])

    @property
    def has_balancing_bias(self) -> bool:
        """Whether its family balances the experts by a bias. The others have an auxiliary loss."""
        return any(kind.balancing_bias for kind in self.kinds)

    def usual_balance(self, *, is_new: bool) -> float:
        """Return the balancing bias's rate, or the auxiliary loss's weight. `is_new`: the weights begin at random."""
        if self.has_balancing_bias:
            return USUAL_BALANCE
        weight = config_value(self.config, *BALANCE_WEIGHTS)
        is_on = self.config.get(BALANCE_SWITCH)
        if is_on is None:  # whoever writes a weight for a new model means it, but transformers writes the usual one
            is_on = is_new and weight != USUAL_BALANCE
        if isinstance(weight, int | float) and (is_on or weight == 0):
            return float(weight)
        return NEW_MODELS_BALANCE if is_new else USUAL_BALANCE

    @cached_property
    def with_trained_routers(self) -> Architecture:
        """The description of the same model with `model.train_routers`."""
        return replace(self, kinds=tuple(kind.with_trained_router() for kind in self.kinds))

    @property
    def shares_passes(self) -> bool:
        """Whether one pass can continue sequences of different lengths, which are padded and get their positions."""
        return self.can_pack and self.can_roll_back and self.takes_pieces

    @cached_property
    def tables(self) -> tuple[TensorSpec, TensorSpec]:
        """The weights of the embedding and of the head."""
        return self.find("embedding.weight")[0], self.find("head.weight")[0]

    def kind(self, layer: int) -> LayerKind:
        """Return the kind of a layer."""
        return self.kinds[self.layers[layer]]

    def targets(self, wanted: Collection[str] = (ALL_LINEAR,)) -> list[str]:
        """Return the paths, inside their layers, of the linear layers that these LoRA targets name."""
        return list(
            dict.fromkeys(tensor.module for kind in self.kinds for tensor in kind.tensors if tensor.is_target(wanted))
        )

    def find(self, name: str) -> tuple[TensorSpec, Stored]:
        """Return the tensor of a stage's parameter that is no adapter, and its place in the files. Raises KeyError."""
        if not name.startswith("layers."):
            spec = {tensor.alias: tensor for tensor in (*self.first, *self.last)}[name]
            return spec, spec.place(0, 0)
        _, layer, inner = name.split(".", 2)
        spec, expert = self.kind(int(layer)).by_name[inner]
        return spec, spec.place(int(layer), expert)

    def text(self) -> str:
        """Serialise to JSON, in which nothing looks like a path or like a reference to another setting."""
        text: str = _adapter().dump_json(self, exclude_defaults=True).decode()
        return text.replace("/", "\\u002f").replace("$", "\\u0024")


@lru_cache(maxsize=16)
def parse_architecture(text: str) -> Architecture:
    """Parse the result of `Architecture.text`. Raises ValueError."""
    try:
        architecture: Architecture = _adapter().validate_json(text)
        if max(architecture.layers) < len(architecture.kinds) and all(
            len(table.shape) == 2 for table in architecture.tables
        ):
            return architecture
    except ValueError, KeyError:
        pass
    raise ValueError(
        "model.architecture is written by Tessera when a run starts, and this one is damaged. Leave it out."
    )


@lru_cache(maxsize=1)
def _adapter() -> Any:
    from pydantic import TypeAdapter  # processes of runs with the built-in decoder do without it

    return TypeAdapter(Architecture)
