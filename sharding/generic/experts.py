"""Computes transformers' fused experts: sorts the tokens by expert, multiplies, and sums each token's results.

Each expert has its own linear layers, so its matrices are read, quantised and updated like all others. Trained ones are
computed as one grouped product; see `sharding.parallel.grouped_linear`. Of frozen ones, only those in use are ever
dequantised: on a GPU in groups, see `expert_groups`. A group is copied and widened first, so decoding, whose time is
that of reading the weights, takes each expert alone.

Expert and tensor parallel ranks each hold some whole experts; see `place_experts`.

Legend: N tokens, K experts of each token, R rows (N x K), E experts, D hidden size, F an expert's intermediate size.
"""

from __future__ import annotations

from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn

from sharding.generic.frozen_experts import ExpertGroup, expert_groups, grouped_product
from sharding.parallel.frozen import ALWAYS_FUSED_ROWS, DenseMatrix
from sharding.parallel.group import ALONE, RankGroup
from sharding.parallel.grouped_linear import GroupedLinear, SortedRows
from sharding.parallel.layers import ColumnParallelLinear
from sharding.parallel.slices import whole_tensor
from sharding.parallel.token_exchange import ExpertPlacement, SortedChoices
from sharding.plan.expert_split import held_experts
from sharding.plan.frozen_sizes import experts_in_a_group

MATRICES = ("gate_up_proj", "up_proj", "down_proj")


def is_fused(module: nn.Module) -> bool:
    """Whether a module has the matrices of all experts in tensors of three dimensions, in a form that is known here."""
    return hasattr(module, "has_gate") or _takes_sorted_rows(module)


def is_transposed(module: Any) -> bool:
    """Whether each of its matrices is (inputs, outputs)."""
    return _takes_sorted_rows(module) or bool(module.is_transposed)


def _takes_sorted_rows(module: nn.Module) -> bool:
    """Llama 4 has the one kind of fused experts that does not follow transformers' interface for them."""
    return type(module).__name__ == "Llama4TextExperts"


def place_experts(layer: nn.Module, expert_ranks: RankGroup, tensor_ranks: RankGroup = ALONE) -> None:
    """Leave a converted layer on the meta device only this rank's experts. The matrices of the others become empty.

    Expert parallel ranks send each other their tokens. Tensor parallel ranks have the same tokens, so each returns its
    experts' part of the sum, and the caller adds the parts. Biases and norms are small, and stay whole on all ranks.
    """
    if expert_ranks.size == tensor_ranks.size == 1:
        return
    for module in list(layer.modules()):
        matrices = [child for child in module.children() if isinstance(child, ExpertLinears)]
        if not matrices:
            continue
        held = held_experts(len(matrices[0]), expert_ranks.size, tensor_ranks.weights)
        placement = ExpertPlacement(expert_ranks, [of_rank[tensor_ranks.rank] for of_rank in held])
        vars(module)["placement"] = placement
        for linears in matrices:
            linears.keep_only(placement.own)
        others = [part for child in module.children() if child not in matrices for part in child.modules()]
        for part in (module, *others):
            own = part.named_parameters(recurse=False)
            vars(part)["held_slices"] = {name: whole_tensor(value.shape, partial_gradient=True) for name, value in own}


def experts_forward(module: Any, hidden_states: Tensor, *routing: Tensor, **named: Tensor) -> Tensor:
    """Take the place of the module's `forward`: return the weighted sum of each token's experts, [N, D]."""
    placement: ExpertPlacement | None = vars(module).get("placement")
    if placement is not None and torch.compiler.is_compiling():  # the sizes follow the routing, so no graph would last
        uncompiled = torch.compiler.disable(experts_forward)  # type: ignore[no-untyped-call]
        return cast("Tensor", uncompiled(module, hidden_states, *routing, **named))
    if _takes_sorted_rows(module):
        return _of_sorted_rows(module, hidden_states, placement)
    chosen_NK, weights_NK = sorted((*routing, *named.values()), key=torch.is_floating_point)
    if placement is None:
        return _weighted_sums(module, hidden_states, SortedChoices.of(chosen_NK), weights_NK)
    return placement.routed(partial(_weighted_sums, module), hidden_states, chosen_NK, weights_NK)


def _weighted_sums(module: Any, x_ND: Tensor, choices: SortedChoices, weights_NK: Tensor) -> Tensor:
    """Return the weighted sum of those experts of each token that are among the `choices`."""
    rows = _Rows(choices.chosen, module.down_proj_0.held)
    weights_R1 = choices.of_choices.spread(weights_NK.reshape(-1, 1))
    inner_RF = _inner(module, choices.of_tokens.spread(x_ND), rows)
    has_norm = getattr(module, "has_post_expert_norm", False)
    is_linear = not has_norm and getattr(module, "down_proj_bias", None) is None
    if is_linear and inner_RF.shape[1] <= x_ND.shape[1]:  # the narrower side is less to compute and to keep
        y_RD = _project(module, "down_proj", inner_RF * weights_R1.to(inner_RF.dtype), rows)
    else:
        y_RD = _project(module, "down_proj", inner_RF, rows)
        if has_norm:
            y_RD = module._apply_post_expert_norm(y_RD, rows.experts_R)
        y_RD = y_RD * weights_R1.to(y_RD.dtype)
    return choices.of_tokens.collect(y_RD).to(x_ND.dtype)


def _of_sorted_rows(module: Any, x_RD: Tensor, placement: ExpertPlacement | None) -> Tensor:
    """Each expert gets all tokens, as zeros where it is not chosen. Decoding skips those, and so their weights.

    Nor do they travel: a gated expert without biases gives a row of zeros neither a result nor a gradient.
    """
    experts = range(len(module.down_proj_0))
    tokens = len(x_RD) // len(experts)
    experts_R = torch.arange(len(x_RD), device=x_RD.device) // tokens
    if placement is not None:
        choices = SortedChoices.among(experts_R[:, None], x_RD.any(-1, keepdim=True))
        chosen = choices.chosen[:, None]
        x = choices.of_tokens.spread(x_RD)
        y = placement.routed(partial(_weighted_sums, module), x, chosen, x.new_ones(chosen.shape))
        return choices.of_tokens.collect(y)
    if torch.is_grad_enabled() or x_RD.is_meta or tokens > ALWAYS_FUSED_ROWS:
        return _by_expert(module, x_RD, _Rows(experts_R, experts))
    is_chosen_R = x_RD.any(-1)
    y_RD = torch.zeros_like(x_RD)
    if len(chosen := experts_R[is_chosen_R]):
        y_RD[is_chosen_R] = _by_expert(module, x_RD[is_chosen_R], _Rows(chosen, experts)).to(x_RD.dtype)
    return y_RD


def works_in_groups(x: Tensor) -> bool:
    """Whether frozen experts gain by fewer calls on this device. A CPU gains more by keeping a matrix in its cache."""
    return not (x.is_cpu or x.is_meta)


class _Rows(SortedRows):
    """Also has the groups of frozen experts, which all products of a pass share."""

    def __init__(self, experts_R: Tensor, experts: range) -> None:
        super().__init__(experts_R, experts)
        self._groups: dict[int, list[ExpertGroup]] = {}

    def groups(self, most: int) -> list[ExpertGroup]:
        """Return the groups with at most this many experts."""
        if most not in self._groups:
            self._groups[most] = expert_groups(self.counts, most, self.experts_R.device)
        return self._groups[most]


class ExpertLinears(GroupedLinear):
    """One matrix of each expert, trained or frozen."""

    def keep_only(self, experts: range) -> None:
        """Give each other expert an empty slice, under its usual name."""
        self.held = experts
        layer: Any
        for expert, layer in enumerate(self):
            if expert not in experts:
                with torch.device("meta"):
                    self[expert] = ColumnParallelLinear(layer.in_features, layer.out_features, range(0))

    def forward(self, x_RI: Tensor, *, rows: SortedRows) -> Tensor:
        """Return each row times the transposed matrix of its expert."""
        first: Any = self[self.held.start if self.held else 0]
        if self.held and first.weight.requires_grad:
            return super().forward(x_RI, rows=rows)
        if x_RI.requires_grad:
            x_RI = _RecomputedHere.apply(x_RI)
        if not len(x_RI):  # the backward pass must still reach the input, since other ranks wait for its gradient
            return x_RI[:, :1].expand(0, first.weight_slice.shape[0])
        assert isinstance(rows, _Rows)
        layers: list[Any] = list(self)[self.held.start : self.held.stop]
        used = [expert for expert, count in enumerate(rows.counts) if count]
        is_decoding = not torch.is_grad_enabled() and len(x_RI) <= ALWAYS_FUSED_ROWS * len(used)
        most = experts_in_a_group(first.in_features * first.out_features)
        if works_in_groups(x_RI) and most > 1 and not is_decoding:
            matrices = [layer.frozen or DenseMatrix(layer.weight) for layer in layers]
            return grouped_product(x_RI, matrices, rows.groups(most))
        inputs = torch.split(x_RI, [rows.counts[expert] for expert in used])
        # This skips the layers' hooks, in which ZeRO 3 would wait for ranks that use other experts.
        return torch.cat([layers[expert].forward(own) for expert, own in zip(used, inputs, strict=True)])


class _RecomputedHere(torch.autograd.Function):
    """Returns its input, and saves an empty tensor, where a trained product would save its rows.

    Activation checkpointing computes a block again when a saved tensor is first read, and only up to the last one.
    Frozen experts may save none, depending on their rows. Ranks would then make their collective calls in other orders.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.save_for_backward(x.new_empty(0))
        return x.view_as(x)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> Tensor:
        _ = ctx.saved_tensors
        return gradients[0]


def _by_expert(module: Any, x_RD: Tensor, rows: _Rows) -> Tensor:
    """Return the outputs for rows that are sorted by expert."""
    return _project(module, "down_proj", _inner(module, x_RD, rows), rows)


def _inner(module: Any, x_RD: Tensor, rows: _Rows) -> Tensor:
    """Return the input of the experts' last matrix, [R, F]."""
    if not _takes_sorted_rows(module) and not module.has_gate:
        return cast("Tensor", module.act_fn(_project(module, "up_proj", x_RD, rows)))
    halves = _products(module, "gate_up_proj", x_RD, rows)
    if not _takes_sorted_rows(module) and module._apply_gate.__name__ != "_default_apply_gate":
        return cast("Tensor", module._apply_gate(_joined(halves)))
    # The usual gate needs no copy that joins the halves.
    gate_RF, up_RF = halves if len(halves) == 2 else _joined(halves).chunk(2, -1)
    return cast("Tensor", module.act_fn(gate_RF) * up_RF)


def _project(module: Any, matrix: str, x: Tensor, rows: _Rows) -> Tensor:
    return _joined(_products(module, matrix, x, rows))


def _products(module: Any, matrix: str, x: Tensor, rows: _Rows) -> list[Tensor]:
    """Return the outputs of a matrix, in the parts in which the model's files have it."""
    outputs = [part(x, rows=rows) for name, part in module.named_children() if name.rpartition("_")[0] == matrix]
    bias = getattr(module, f"{matrix}_bias", None)
    if bias is None:
        return outputs
    return [_joined(outputs) + _BiasOfRows.apply(bias, rows.experts_R)]


def _joined(parts: list[Tensor]) -> Tensor:
    return parts[0] if len(parts) == 1 else torch.cat(parts, -1)


class _BiasOfRows(torch.autograd.Function):
    """Returns the bias of each row's expert. The backward pass sums each expert's rows by a product."""

    @staticmethod
    def forward(ctx: Any, bias_EO: Tensor, experts_R: Tensor) -> Tensor:
        ctx.experts_R = experts_R
        ctx.experts = len(bias_EO)
        return bias_EO.index_select(0, experts_R)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, None]:
        g_RO = gradients[0]
        is_own_ER = torch.arange(ctx.experts, device=g_RO.device)[:, None] == ctx.experts_R
        return is_own_ER.to(g_RO.dtype) @ g_RO, None
