"""Balances the load of a mixture's experts, in the way of its family.

The *load* of an expert is the number of tokens that choose it. Padding does not count.

- **Auxiliary loss** (Switch Transformer, arXiv 2101.03961). For each layer and microbatch it is E * sum_e f_e * P_e.
  f_e is the share of the microbatch's tokens that choose expert e, and P_e their mean of the softmax of the router's
  logits. With K experts for each token, an even load gives K, as in transformers. The mean over the layers with
  experts, times `model.expert_balance`, is trained on. Unlike transformers, no layer's load makes up for another's.
- **Bias** (DeepSeek-V3, arXiv 2412.19437), in the families whose routers have one. After each step,
  bias_e += `model.expert_balance` * sign(mean load - load_e), by the loads of the whole step. The step's decision has
  these signs, so all replicas move it alike.

Legend: N tokens, E experts, K experts of each token, L the stage's layers with experts.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from sharding.architecture import EXACT_TERMS
from sharding.config import ModelConfig
from sharding.model.named_sums import PassSums, collecting_sums
from sharding.model.routers import routers
from sharding.plan.named_sums import BALANCE_LOSS, LoadSigns, signs_of
from sharding.pretrained.transformers_version import UnfitModelError
from sharding.pretrained.weights import held_value

GIVES_PROBABILITIES = ("Gemma4TextRouter",)
"""The routers that return the softmax in the place of their logits."""


def _watched(layer: nn.Module) -> Iterator[tuple[nn.Module, int]]:
    """Yield a layer's routers, each with the number of experts that a token chooses, or 0 if it does not say.

    JetMoE has one for its attention, too.
    """
    paths = list(routers(layer))
    for path in paths:
        router = layer.get_submodule(path)
        if type(router) is type(layer.get_submodule(paths[0])):
            block = layer.get_submodule(path.rpartition(".")[0])
            yield router, getattr(router, "top_k", getattr(block, "top_k", 0))


def can_balance(layers: Iterable[nn.Module], run: Callable[[], object], tokens: int) -> bool:
    """Whether each router of these layers shows the experts of all tokens of the pass that `run` computes."""
    watched = dict(pair for layer in layers for pair in _watched(layer))
    returned: dict[nn.Module, Any] = {}
    with ExitStack() as stack:
        for router in watched:
            stack.enter_context(router.register_forward_hook(lambda module, _, y: returned.update({module: y})))
        run()
    for router, top_k in watched.items():
        try:
            scores_NE, chosen_NK = _choice(router, top_k, returned.get(router))
        except UnfitModelError:
            return False
        if len(scores_NE) != tokens or len(chosen_NK) != tokens or chosen_NK.max() >= scores_NE.shape[1]:
            return False
    return True


class ExpertBalance:
    """Watches the routers of a stage's layers in training passes.

    Args:
        model: a mixture whose routers are trained.
        layers: the stage's, by their numbers.
        gradient_shares: this rank's share of the loss's gradient, for routers inside of a split sublayer.
    """

    def __init__(
        self, model: ModelConfig, layers: Mapping[str, nn.Module], gradient_shares: Mapping[nn.Module, float]
    ) -> None:
        assert model.generic is not None
        self._architecture = model.generic
        self._strength = model.balance_strength
        self._gradient_shares = gradient_shares
        self._layers = [int(number) for number in layers if int(number) in model.generic.routed_layers]
        self._routed: dict[nn.Module, tuple[int, int, Any]] = {}
        """Router -> its layer, its K, and what it has returned in the pass under way."""
        for number in self._layers:
            for router, top_k in _watched(layers[str(number)]):
                router.register_forward_hook(partial(self._note, number, top_k))

    def _note(self, layer: int, top_k: int, router: nn.Module, _: Any, returned: Any) -> None:
        """It computes nothing: a block that is computed again has to save the same tensors, and nothing collects."""
        if collecting_sums() is not None:
            self._routed[router] = layer, top_k, returned

    def add_to(self, sums: PassSums) -> None:
        """Add the loads and the auxiliary loss of the forward pass that has just ended. A collective call."""
        routed = self._routed
        self._routed = {}
        if not routed:
            return
        choices = {router: _choice(router, top_k, returned) for router, (_, top_k, returned) in routed.items()}
        layers = [layer for layer, _, _ in routed.values()]
        first_NE, _ = next(iter(choices.values()))
        real = sums.real_tokens()
        is_real_N1 = torch.ones(len(first_NE), 1, dtype=torch.int64, device=first_NE.device)
        if real is not None:
            is_real_N1 = torch.from_numpy(real)[:, None].to(is_real_N1, non_blocking=True)
        loads = []
        for scores_NE, chosen_NK in choices.values():
            # Unlike `bincount`, this does not wait for the device.
            ones = is_real_N1.expand_as(chosen_NK).flatten()
            loads.append(ones.new_zeros(scores_NE.shape[1]).scatter_add_(0, chosen_NK.flatten(), ones))
        for layer, load_E in dict(zip(layers, loads, strict=True)).items():  # that of a layer's last router
            sums.add_load(layer, load_E)
        if self._architecture.has_balancing_bias or not self._strength:
            return
        # f is that of the whole microbatch, so that the loss does not depend on how ranks divide its rows.
        counts = torch.cat([*loads, is_real_N1.sum(0)])
        sums.sum_over_ranks(counts)
        *all_loads, tokens = torch.split(counts.float(), [*map(len, loads), 1])
        terms = []
        for (router, (scores_NE, _)), load_E in zip(choices.items(), all_loads, strict=True):
            is_softmax = type(router).__name__ in GIVES_PROBABILITIES
            p_NE = scores_NE.float() if is_softmax else scores_NE.softmax(1, dtype=torch.float32)
            own_E = (p_NE if real is None else p_NE * is_real_N1).sum(0)
            term = len(load_E) * (load_E * own_E).sum()
            if share := self._gradient_shares.get(router):
                term = term.detach() + share * (term - term.detach())
            terms.append(term)
        all_routers = len(self._architecture.routed_layers) * len(layers) // len(set(layers))
        weight = self._strength / all_routers / sums.share
        sums.add_loss(BALANCE_LOSS, weight * torch.stack(terms).sum() / tokens.clamp(min=1).square())

    def moved_biases(self, signs: LoadSigns, steps: int, read: Callable[[str], Tensor]) -> Iterator[tuple[str, Tensor]]:
        """Yield the name and the new fp32 value of each bias of the stage, after a commit of this many steps.

        `read` returns the whole master weights of a parameter. The result has the same bits on every machine.
        """
        if not self._strength:
            return
        # A round of local steps has one sign. Moving as far as all its steps could would overshoot.
        distance = self._strength * math.sqrt(steps)
        for layer, packed in signs:
            bias = self._architecture.kind(layer).balancing_bias if layer in self._layers else None
            if bias is None:
                continue
            name = f"layers.{layer}.{bias.name()}"
            high_E, middle_E, low_E = read(name).detach().cpu().view(EXACT_TERMS, -1)
            moved_E = high_E + middle_E + low_E - torch.from_numpy(signs_of(packed, len(high_E))) * distance
            yield name, held_value(moved_E, bias.place(layer, 0))


def _choice(router: nn.Module, top_k: int, returned: Any) -> tuple[Tensor, Tensor]:
    """Return a router's logits [N, E], and the experts that it has chosen [N, K]. Raises UnfitModelError."""
    tensors = [one for one in (returned if isinstance(returned, tuple) else (returned,)) if isinstance(one, Tensor)]
    scores = [one.flatten(0, -2) for one in tensors if one.is_floating_point() and one.ndim > 1]
    chosen = [one.flatten(0, -2) for one in tensors if not one.is_floating_point() and one.ndim > 1]
    if scores and chosen:
        return scores[0], chosen[0].long()
    if not scores or not top_k:
        raise UnfitModelError(f"its router {type(router).__name__} does not show which experts it chooses")
    return scores[-1], scores[-1].detach().topk(top_k).indices  # as in Llama 4 and DBRX
