"""Finds the *tables* for `optimizer.tables`: parameters that have the shape of a matrix, but are no weights.

Examples are the biases of all experts in one tensor, the gains of one norm for each head, and Mamba's `A_log`. Like
vectors, they have no weight decay, and Muon does not update them.

The few hundred architectures of transformers name them alike. A custom block may use any names, so it is also run
once: a parameter that only meets the activations element by element is a table.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves
from torch.utils.weak import WeakTensorKeyDictionary

from sharding.architecture import Role, TensorSpec
from sharding.config import ModelConfig
from sharding.custom_block.measure import PRODUCTS, STAND_IN
from sharding.model.block_runner import mask_argument, takes_text_mask
from sharding.model.learned_ends import both_ends
from sharding.model.own_block import new_block
from sharding.optimizers.groups import ANY_LAYER, has_matrix_shape

aten = torch.ops.aten
OF_A_TABLE = re.compile(
    r"bias(es)?|sinks?|\w*norms?|ln|scales?|gains?|gammas?|betas?|alphas?|lambdas?|log|decay|slopes?|temperatures?"
)
"""The words in a name that mark a parameter as a table, as in `up_proj_bias`, `sinks` and `A_log`."""
OF_A_WEIGHT = ("weight", "weights", "proj", "kernel", "matrix")
LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.RNNBase)
"""Their matrices are weights, whatever they are called."""
ELEMENTWISE = (aten.native_layer_norm, aten.native_group_norm, aten.cat, aten.stack, aten.masked_fill)
"""Beside the operations that torch tags as pointwise, these use no argument as a weight."""
LOOK_UPS = (aten.index, aten.index_select, aten.embedding, aten.gather)
TRIED_TOKENS = 16


def find_tables(model: ModelConfig, seq_len: int) -> list[str]:
    """Return the names of the model's tables, with `ANY_LAYER` in place of `layers.N.`. Raises PartError."""
    names: list[str] = []
    if generic := model.generic:
        names += _described((*generic.first, *generic.last), generic.unreached)
        names += (ANY_LAYER + name for kind in generic.kinds for name in _described(kind.tensors, generic.unreached))
    if custom := model.custom:
        tokens = TRIED_TOKENS if custom.takes_any_length else seq_len
        for kind in range(len(custom.kinds)):
            names += (ANY_LAYER + name for name in _of_block(model, custom.layers.index(kind), tokens))
    if model.ends:
        for side, module in both_ends(model, 0).items():
            names += (f"boundaries.*.{side}.{name}" for name in _declared(module))
    return sorted(set(names))


def is_named_as_table(name: str, others: Collection[str]) -> bool:
    """Whether a name such as `mlp.experts.up_proj_bias` is that of a table, in a module with these other names."""
    *modules, leaf = (part for part in ("", *name.split(".")) if not part.isdecimal())
    if leaf == "D":  # only Mamba's, which stands beside its `A_log`
        return name.removesuffix("D") + "A_log" in others
    words = _words(leaf)
    # The word before `weight` decides: `post_norm.weight` and `norm_weight` are tables, but `norm_proj.weight` is not.
    if words and words[-1] in OF_A_WEIGHT:
        owner = words[:-1] or _words(modules[-1] if modules else "")
        return bool(owner and re.fullmatch(r"bias|\w*norms?|ln", owner[-1]))
    return any(map(OF_A_TABLE.fullmatch, words))


def _words(part: str) -> list[str]:
    return re.findall("[a-z]+", part.lower())


def _described(tensors: Sequence[TensorSpec], unreached: Sequence[str]) -> Iterator[str]:
    """Yield the tables among the tensors of a transformers architecture.

    What no gradient reaches counts as a table, too: weight decay would only wear it away.
    """
    paths = [tensor.path for tensor in tensors]
    for tensor in tensors:
        may_be_table = tensor.role not in (Role.LINEAR, Role.EXPERTS) and has_matrix_shape(tensor.held_shape)
        is_unreached = any(f"{tensor.path}.".startswith(f"{module}.") for module in unreached)
        if is_unreached or (may_be_table and is_named_as_table(tensor.path, paths)):
            yield tensor.name()


def _declared(module: nn.Module) -> Iterator[str]:
    """Yield the parameters that are tables by their names, by their module's class, or by Mamba's mark."""
    parameters = dict(module.named_parameters())
    for name, parameter in parameters.items():
        owner = module.get_submodule(name.rpartition(".")[0])
        if not has_matrix_shape(parameter.shape):
            continue
        is_named = type(owner).__name__.endswith("Norm") or is_named_as_table(name, parameters)
        if getattr(parameter, "_no_weight_decay", False) or (is_named and not isinstance(owner, LAYERS)):
            yield name


def _of_block(model: ModelConfig, layer: int, tokens: int) -> list[str]:
    """Return a custom block's tables: those that it declares, and those that a trial pass uses only elementwise."""
    with torch.device("meta"):
        block = new_block(model, layer)
    declared = list(_declared(block))
    unclear = [
        name
        for name, parameter in block.named_parameters()
        if has_matrix_shape(parameter.shape) and name not in declared
        if not isinstance(block.get_submodule(name.rpartition(".")[0]), LAYERS)
    ]
    if not unclear:
        return declared
    # Each tensor is one repeated value and no product is computed, so a block of any size fits.
    block._apply(lambda tensor: torch.full((), STAND_IN, dtype=tensor.dtype).expand(tensor.shape))  # type: ignore[no-untyped-call]
    x_BTD = torch.ones(1, tokens, model.hidden_size)
    uses = _Uses({name: block.get_parameter(name) for name in unclear}, x_BTD)
    with contextlib.suppress(Exception):  # the block may fail on these values; then only the names decide
        with torch.no_grad(), uses:
            block(x_BTD, **mask_argument(takes_text_mask(block), x_BTD))
        return declared + [name for name in unclear if name in uses.elementwise - uses.otherwise]
    return declared


class _Uses(TorchDispatchMode):
    """Follows parameters, and what is computed of them alone, until they meet the block's input."""

    def __init__(self, parameters: dict[str, nn.Parameter], x_BTD: Tensor) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._sources: Any = WeakTensorKeyDictionary()
        """The parameters of which a tensor is made; None once it depends on the input."""
        self._sources.update({parameter: {name} for name, parameter in parameters.items()})
        self._sources[x_BTD] = None
        self.elementwise: set[str] = set()
        """The parameters that have been added to activations, or have scaled them."""
        self.otherwise: set[str] = set()
        """The parameters that were used in any other way, such as in a matmul. These are no tables."""

    def __torch_dispatch__(self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        operation = func.overloadpacket
        tensors = [tensor for tensor in tree_leaves((args, kwargs)) if isinstance(tensor, Tensor)]
        if operation in LOOK_UPS:  # the rows that a router has chosen are still the parameter's
            tensors = tensors[:1]
        sources = self._of(tensors)
        has_input = any(self._sources.get(tensor, ()) is None for tensor in tensors)
        if (first := PRODUCTS.get(operation)) is not None:
            left, right = args[first : first + 2]
            result = left.new_full((*left.shape[:-1], *right.shape[max(1, right.ndim - 1) :]), STAND_IN)
            self.otherwise |= self._of((left, right)) if left.shape[-1] > 1 else set()  # else it is an outer product
            is_elementwise = True
        else:
            result = func(*args, **(kwargs or {}))
            is_attention = "scaled_dot_product" in str(operation)
            is_elementwise = torch.Tag.pointwise in func.tags or operation in ELEMENTWISE or is_attention
        if has_input:
            (self.elementwise if is_elementwise else self.otherwise).update(sources)
        for tensor in tree_leaves(result):
            if isinstance(tensor, Tensor):
                self._sources[tensor] = None if has_input else sources
        return result

    def _of(self, tensors: Sequence[Tensor]) -> set[str]:
        return {name for tensor in tensors for name in self._sources.get(tensor) or ()}
