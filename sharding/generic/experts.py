"""Computes transformers' fused experts with one linear layer for each expert.

So an expert's matrices are read, quantised and updated like all others, and only those in use are ever dequantised.
On a GPU, experts that are not trained are computed in groups; see `expert_groups.py`. A group is copied and widened
first, so decoding, whose time is that of reading the weights, takes each expert alone.

Legend: N tokens, K experts of each token, R rows (N x K), D hidden size.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import torch
from torch import Tensor, nn

from sharding.generic.expert_groups import ExpertGroup, expert_groups, grouped_product
from sharding.parallel.frozen import ALWAYS_FUSED_ROWS, DenseMatrix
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


def experts_forward(module: Any, hidden_states: Tensor, *routing: Tensor, **named: Tensor) -> Tensor:
    """Take the place of the module's `forward`: return the weighted sum of each token's experts, [N, D]."""
    count = len(module.down_proj_0)
    if _takes_sorted_rows(module):
        return _of_sorted_rows(module, hidden_states, count)
    chosen_NK, weights_NK = sorted((*routing, *named.values()), key=torch.is_floating_point)
    experts_R, order_R = chosen_NK.flatten().sort(stable=True)
    # Costs are measured without values, and do not depend on which experts are chosen.
    rows = [len(order_R)] if order_R.is_meta else torch.bincount(experts_R, minlength=count).tolist()
    y_RD = _by_expert(module, hidden_states[order_R // chosen_NK.shape[-1]], rows)
    if module.has_post_expert_norm:
        y_RD = module._apply_post_expert_norm(y_RD, experts_R)
    y_NKD = y_RD[order_R.argsort()].view(*chosen_NK.shape, -1)
    return (y_NKD * weights_NK[..., None]).sum(-2).to(hidden_states.dtype)


def _of_sorted_rows(module: Any, x_RD: Tensor, count: int) -> Tensor:
    """Each expert gets all tokens, as zeros where it is not chosen. Decoding skips those, and so their weights."""
    tokens = len(x_RD) // count
    if torch.is_grad_enabled() or x_RD.is_meta or tokens > ALWAYS_FUSED_ROWS:
        return _by_expert(module, x_RD, [tokens] * count)
    is_chosen_R = x_RD.any(-1)
    y_RD = torch.zeros_like(x_RD)
    if any(rows := is_chosen_R.view(count, tokens).sum(1).tolist()):
        y_RD[is_chosen_R] = _by_expert(module, x_RD[is_chosen_R], rows).to(x_RD.dtype)
    return y_RD


def works_in_groups(x: Tensor) -> bool:
    """Whether the device of a tensor gains by fewer calls. A CPU gains more by keeping one matrix in its cache."""
    return not (x.is_cpu or x.is_meta)


def _by_expert(module: Any, x_RD: Tensor, rows: Sequence[int]) -> Tensor:
    """Return the outputs for rows that are sorted by expert."""
    is_decoding = not torch.is_grad_enabled() and len(x_RD) <= ALWAYS_FUSED_ROWS * sum(map(bool, rows))
    groups = (
        cache(partial(expert_groups, rows, device=x_RD.device)) if works_in_groups(x_RD) and not is_decoding else None
    )
    project = partial(_project, module, rows=rows, groups=groups)
    if _takes_sorted_rows(module):
        gate, up = project("gate_up_proj", x_RD).chunk(2, -1)
        inner = module.act_fn(gate) * up
    elif module.has_gate:
        inner = module._apply_gate(project("gate_up_proj", x_RD))
    else:
        inner = module.act_fn(project("up_proj", x_RD))
    return project("down_proj", inner)


def _project(
    module: Any, matrix: str, x: Tensor, rows: Sequence[int], groups: Callable[[int], list[ExpertGroup]] | None
) -> Tensor:
    """`groups` returns those with at most this many experts. Without it, each expert has its own product."""
    parts = [one for name, one in module.named_children() if name.rpartition("_")[0] == matrix]
    first = parts[0][0]
    is_trained = any(one.requires_grad for one in first.parameters())
    most = experts_in_a_group(first.in_features * first.out_features)
    # Data parallel ranks add each gradient together, so in training an expert without tokens needs one, too.
    needs_all = torch.is_grad_enabled() and is_trained
    used = [expert for expert, count in enumerate(rows) if count or needs_all]
    if groups is not None and most > 1 and not is_trained:
        matrices = [[one.frozen or DenseMatrix(one.weight) for one in part] for part in parts]
        outputs = [grouped_product(x, one, groups(most)) for one in matrices]
    else:
        own = torch.split(x, [rows[expert] for expert in used])
        outputs = [torch.cat([part[expert](one) for expert, one in zip(used, own, strict=True)]) for part in parts]
    y = outputs[0] if len(outputs) == 1 else torch.cat(outputs, -1)
    bias = getattr(module, f"{matrix}_bias", None)
    return y if bias is None else y + torch.cat([bias[expert].expand(rows[expert], -1) for expert in used])
