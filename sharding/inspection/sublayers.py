"""Finds what the ranks of tensor parallelism can split in a model's layers.

A *sublayer* is a module such as an attention or an MLP. At best, each rank computes some of its heads or columns
(*units*), and one exchange adds up their outputs. The config's `base_model_tp_plan` names the matrices to slice.
Whether the code between them works on only some units is tried on a *tiny copy*, a narrow model with random weights:
the results of two unequal ranks must add up to that of the whole module. A module that fails is split matrix by
matrix, with an exchange for each, which is right whatever its code does.

Fused experts (all in one tensor) are always divided, as whole experts. If the module around them (a *block*) passes the
trial, they share its exchange with the shared experts.
"""

from __future__ import annotations

import copy
import re
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from sharding.architecture import Architecture, LayerKind, Role
from sharding.dropout_rates import dropout_rates
from sharding.generic.conversion import convert_layer
from sharding.generic.library import empty_model
from sharding.generic.shell import LayerCall, Shell, end_pass
from sharding.generic.tensor_parallel import KV_GROUPS, drawing_own_heads, slice_layer
from sharding.inspection.description import Inspected
from sharding.inspection.tiny_copy import random_values, with_twice_the_heads
from sharding.model.keyed_draws import keyed_draws
from sharding.model.row_keys import RowKeys
from sharding.model.tolerance import is_near
from sharding.parallel.group import ALONE, TensorParallelGroup
from sharding.parallel.slices import parameter_slices
from sharding.sublayers import Division, Sublayer, Sublayers

BY_OUTPUTS = ("colwise", "unit_colwise", "packed_colwise", "colwise_gather_output")
BY_INPUTS = ("rowwise", "unit_rowwise", "packed_rowwise", "rowwise_split_input")
"""transformers' styles that slice a matrix. The others that layers have ask for sums of gradients, which every whole
parameter of a sublayer gets here. A tensor with an unknown style stays whole."""
HEAD_SIZES = ("v_head_dim", "head_dim", "head_size")
OF_KV_HEADS = re.compile(r"(k|v|kv|key|value)(_.*)?")
"""The names of the projections that have the key/value heads."""
TRIED_WEIGHTS = (3.0, 1.0)
"""The shares of the two ranks. With four query heads, the first rank gets two of one key/value head, and one of the
other."""
ROWS = 3
TOKENS = 7


def find_sublayers(architecture: Architecture, tiny_config: Mapping[str, Any]) -> Sublayers:
    """Return the sublayers of each kind of layer. `tiny_config` is that of the model's tiny copy."""
    model = empty_model(architecture.config)
    plan = _layer_plan(model, architecture.layers_path)
    layers = model.get_submodule(architecture.layers_path)
    numbers = [architecture.layers.index(kind) for kind in range(len(architecture.kinds))]
    planned = [_planned(layers[number], architecture.kind(number), plan) for number in numbers]
    trial = _trial(tiny_config, architecture.returns) if any(planned) else None
    of_each_kind = []
    for number, sublayers in zip(numbers, planned, strict=True):
        sums = trial.sums(number, plan) if trial and sublayers else {}
        blocks = [block for block in _blocks(sublayers) if block.path in sums]
        others = [sublayer for sublayer in sublayers if not any(_is_inside(sublayer, block.path) for block in blocks)]
        of_each_kind.append(tuple(_as_tried(sublayer, sums) for sublayer in (*others, *blocks)))
    return tuple(of_each_kind)


def _blocks(sublayers: Sequence[Sublayer]) -> Iterator[Sublayer]:
    """Yield each module that has fused experts, as one sublayer with its router and its shared experts."""
    for path in dict.fromkeys(sublayer.path.rpartition(".")[0] for sublayer in sublayers if sublayer.experts):
        inside = [sublayer for sublayer in sublayers if _is_inside(sublayer, path)]
        if path and all(sublayer.path != path and (sublayer.experts or not sublayer.by_matrix) for sublayer in inside):
            divisions = tuple(division for sublayer in inside for division in sublayer.divisions)
            yield Sublayer(path, divisions, tuple(experts for sublayer in inside for experts in sublayer.experts))


def _is_inside(sublayer: Sublayer, path: str) -> bool:
    return f"{sublayer.path}.".startswith(f"{path}.")


def _as_tried(sublayer: Sublayer, sums: Mapping[str, bool]) -> Sublayer:
    """Return a sublayer with its trial's result: split matrix by matrix, unless it has passed as a sum."""
    if sublayer.by_matrix or sublayer.path not in sums:
        return replace(sublayer, by_matrix=True)
    return replace(sublayer, takes_dropout=sums[sublayer.path])


def _layer_plan(model: Any, layers_path: str) -> dict[str, str]:
    """Return the style for each pattern of paths inside a layer."""
    plan = {}
    for key, style in (getattr(model.config.get_text_config(), "base_model_tp_plan", None) or {}).items():
        layers, _, inner = key.partition(".*.")
        if inner and f".{layers_path}".endswith(f".{layers}"):
            plan[re.escape(inner).replace(r"\*", r"\d+")] = style
    return plan


def _planned(layer: nn.Module, kind: LayerKind, plan: Mapping[str, str]) -> list[Sublayer]:
    """Return a sublayer for each module in which the plan slices matrices, and for each one of fused experts."""
    outputs: dict[str, dict[str, int]] = defaultdict(dict)
    inputs: dict[str, dict[str, int]] = defaultdict(dict)
    experts = dict.fromkeys(tensor.module for tensor in kind.tensors if tensor.role is Role.EXPERTS)
    for tensor in kind.tensors:
        if tensor.module in experts:
            continue
        named = tensor.module if tensor.role is Role.LINEAR else tensor.path
        style = next((style for pattern, style in plan.items() if re.fullmatch(pattern, named)), None)
        parent = named.rpartition(".")[0]
        if style in BY_OUTPUTS and tensor.role in (Role.LINEAR, Role.PLAIN) and tensor.shape:
            outputs[parent][tensor.path] = tensor.shape[0]
        elif style in BY_INPUTS and tensor.role is Role.LINEAR:
            inputs[parent][tensor.path] = tensor.shape[1]
    paths = dict.fromkeys([*outputs, *inputs])
    sublayers = [_sublayer(layer, path, outputs[path], inputs[path]) for path in paths]
    return sublayers + [Sublayer(path, experts=(path,), by_matrix=True) for path in experts]


def _sublayer(layer: nn.Module, path: str, outputs: Mapping[str, int], inputs: Mapping[str, int]) -> Sublayer:
    """Divide a module into units, or split it matrix by matrix if its sizes do not allow that.

    `outputs` and `inputs` map each sliced tensor to the size of the dimension in which it is sliced.
    """
    by_matrix = Sublayer(path, (Division(path, 1, tuple(outputs), tuple(inputs)),), by_matrix=True)
    if not (path and outputs and inputs):
        return by_matrix
    attributes = vars(layer.get_submodule(path))
    head_size = next((attributes[name] for name in HEAD_SIZES if attributes.get(name)), 0)
    units = max(1, max(inputs.values()) // (head_size or 1))
    groups = next((attributes[name] for name in KV_GROUPS if attributes.get(name)), 1)
    kv_heads = max(1, units // groups) if head_size else 0
    of_kv = [name for name in outputs if kv_heads and OF_KV_HEADS.fullmatch(name[len(path) + 1 :].partition(".")[0])]
    sizes = {**outputs, **inputs}
    if units % groups or any(size % (kv_heads if name in of_kv else units) for name, size in sizes.items()):
        return by_matrix
    of_units = tuple(name for name in outputs if name not in of_kv)
    return Sublayer(path, (Division(path, units, of_units, tuple(inputs), kv_heads, tuple(of_kv)),))


def _trial(tiny_config: Mapping[str, Any], returns: int) -> _Trial | None:
    """Build a trial with twice the heads, or else with the tiny copy's own. Return None if both fail."""
    for config in (with_twice_the_heads(tiny_config), tiny_config):
        try:
            return _Trial(config, returns)
        except Exception:  # each architecture has its own way to say that two sizes do not fit
            continue
    return None


class _Trial:
    """A narrow model, of which only the first layer of each kind gets values."""

    def __init__(self, config: Mapping[str, Any], returns: int) -> None:
        self._architecture = architecture = Inspected(config, None, returns).architecture
        self._shell = Shell(empty_model(config), architecture.layers_path, returns, "cpu")
        self._has_dropout = bool(dropout_rates(architecture.config))
        self._generator = torch.Generator().manual_seed(0)
        self._wholes: dict[LayerKind, tuple[nn.Module, LayerCall, Tensor]] = {}
        for kind in range(len(architecture.kinds)):
            self._whole(architecture.layers.index(kind))

    @torch.no_grad()
    def sums(self, number: int, plan: Mapping[str, str]) -> dict[str, bool]:
        """Return the path of each sublayer that equals the ranks' sum -> whether it does with dropout, too."""
        kind = self._architecture.kind(number)
        whole, call, wanted = self._whole(number)
        planned = _planned(self._shell.layers[number], kind, plan)
        sublayers = [
            sublayer
            for sublayer in planned
            if sublayer.experts or not (sublayer.by_matrix or any(part.units == 1 for part in sublayer.divisions))
        ]
        groups = [TensorParallelGroup(rank, TRIED_WEIGHTS) for rank in range(len(TRIED_WEIGHTS))]
        values = dict(whole.named_parameters())
        try:
            ranks = {group: self._built(number, sublayers, group, values) for group in groups}
        except Exception:  # the model still trains, and tensor parallelism splits it matrix by matrix
            return {}
        passed = {}
        for sublayer in (*(sublayer for sublayer in sublayers if not sublayer.experts), *_blocks(planned)):
            terms = _Terms(whole, ranks, sublayer)
            if _holds(terms.replace_whole, call, wanted):
                passed[sublayer.path] = not self._has_dropout or _holds(terms.drop_alike)
        return passed

    @torch.no_grad()
    def _whole(self, number: int) -> tuple[nn.Module, LayerCall, Tensor]:
        """Return the layer of one rank, what the model calls it with, and its output."""
        kind = self._architecture.kind(number)
        if kind not in self._wholes:
            calls = []

            def compute(call: LayerCall) -> Tensor:
                calls.append(call)
                return end_pass(call.x) if call.layer == number else call.x

            self._shell.run(torch.ones(ROWS, TOKENS, dtype=torch.int64), compute)
            call = replace(calls[-1], x=torch.randn(calls[-1].x.shape, generator=self._generator))
            layer = self._built(number, (), ALONE, None)
            self._wholes[kind] = layer, call, _output(layer, call)
        return self._wholes[kind]

    def _built(
        self,
        number: int,
        sublayers: Sequence[Sublayer],
        group: TensorParallelGroup,
        values: Mapping[str, Tensor] | None,
    ) -> nn.Module:
        """Return a rank's layer without its exchanges, with slices of these values or with random ones."""
        kind = self._architecture.kind(number)
        layer = convert_layer(copy.deepcopy(self._shell.layers[number]), kind.tensors)
        slice_layer(layer, kind, sublayers, group)
        for name, held in parameter_slices(layer).items():
            owner, _, attribute = name.rpartition(".")
            if values is None:
                value = random_values(torch.empty(held.shape, device="meta"), name, self._generator)
            else:
                value = held.of(values[name]).clone()
            layer.get_submodule(owner)._parameters[attribute] = nn.Parameter(value)
        return layer


class _Terms:
    """A sublayer as a whole, and as each rank has it."""

    def __init__(self, whole: nn.Module, ranks: Mapping[TensorParallelGroup, nn.Module], sublayer: Sublayer) -> None:
        self._layer = whole
        self._sublayer = sublayer
        self._whole = whole.get_submodule(sublayer.path)
        self._ranks = {group: layer.get_submodule(sublayer.path) for group, layer in ranks.items()}
        self._calls: list[tuple[Any, Any]] = []

    def replace_whole(self, call: LayerCall, wanted: Tensor) -> bool:
        """Whether the layer computes the same with the ranks' sum, and uses nothing else of the sublayer."""
        with _replaced(self._whole, self._summed):
            output = _output(self._layer, call)
        return bool(self._calls) and is_near(output, wanted) and self._add_up(is_training=False)

    def drop_alike(self) -> bool:
        """Whether the ranks' sum has the whole module's masks of dropout."""
        return self._add_up(is_training=True)

    def _summed(self, *args: Any, **kwargs: Any) -> Any:
        """Replace the sublayer's `forward`: record the call, and return the sum of the ranks' outputs."""
        arguments = _cloned((args, kwargs))
        self._calls.append(arguments)
        returned = [self._called(module, group, arguments, is_training=False) for group, module in self._ranks.items()]
        total = sum(map(_first, returned))
        if isinstance(returned[0], Tensor):
            return total
        # No rank has all of the other results, nor all of their gradients.
        return total, *tree_map_only(Tensor, _spoiled, tuple(returned[0][1:]))

    def _add_up(self, *, is_training: bool) -> bool:
        """Whether the ranks' outputs add up to the whole module's, for each recorded call."""
        for arguments in self._calls:
            modules = {ALONE: self._whole, **self._ranks}.items()
            wanted, *terms = (
                _first(self._called(module, group, arguments, is_training=is_training)) for group, module in modules
            )
            if not is_near(torch.stack(terms).sum(0), wanted):
                return False
        return True

    def _called(self, module: nn.Module, group: TensorParallelGroup, arguments: Any, *, is_training: bool) -> Any:
        args, kwargs = _cloned(arguments)
        draws = keyed_draws(RowKeys("trial", range(ROWS)), TOKENS) if is_training else nullcontext()
        with draws, drawing_own_heads(self._sublayer, group):
            try:
                return module.train(is_training)(*args, **kwargs)
            finally:
                module.eval()


@contextmanager
def _replaced(module: nn.Module, forward: Callable[..., Any]) -> Iterator[None]:
    """Give a module another `forward` inside the block, and fill its parameters with NaN to expose any reader."""
    values = {parameter: parameter.data for parameter in module.parameters()}
    vars(module)["forward"] = forward
    try:
        for parameter, value in values.items():
            parameter.data = _spoiled(value)
        yield
    finally:
        del vars(module)["forward"]
        for parameter, value in values.items():
            parameter.data = value


def _holds(check: Callable[..., bool], *args: Any) -> bool:
    try:
        return check(*args)
    except Exception:  # code that needs all heads fails in its own way
        return False


def _output(layer: nn.Module, call: LayerCall) -> Tensor:
    return _first(layer(call.x.clone(), *call.args, **call.kwargs))


def _first(returned: Any) -> Tensor:
    y: Tensor = returned if isinstance(returned, Tensor) else returned[0]
    return y


def _cloned(values: Any) -> Any:
    return tree_map_only(Tensor, torch.clone, values)


def _spoiled(x: Tensor) -> Tensor:
    return torch.full_like(x, torch.nan) if x.is_floating_point() else x
