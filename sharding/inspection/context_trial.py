"""Finds out whether context parallel ranks can divide the rows of a model of transformers, from its tiny copy.

With context parallelism, each rank computes a part of a row's tokens (its *share*). That works if tokens meet only in
transformers' attention interface, and if no other code numbers the tokens from the first one that it gets. No list of
families says so, so `splits_tokens` tries it on the *tiny copy*, a narrow model with random weights (`tiny_copy.py`).
One process plays all ranks, one after the other, which a causal model allows.

Legend: B batch, T all tokens of a row, t those of a rank, N query heads, K key/value heads, H head size.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from sharding.architecture import Architecture
from sharding.config import ModelConfig
from sharding.generic.context_attention import counts_from_cache
from sharding.generic.library import quietly
from sharding.inspection.comparison import value_in
from sharding.inspection.description import Inspected
from sharding.inspection.tensors import saved_tensors
from sharding.inspection.tiny_copy import TinyCopy, tiny_copy
from sharding.model.interface import PassContext, StageModule
from sharding.model.stage import build_stage
from sharding.model.tolerance import is_near
from sharding.packed_rows import text_positions
from sharding.parallel.context import Attend, TokenShare, attend_to_heads
from sharding.parallel.group import RankGroup
from sharding.plan.partition import whole_stage
from sharding.plan.token_split import even_ranges

RANKS = 2
FIRST_RANK = RankGroup(0, (1.0,) * RANKS)
TOKENS = 27
"""The length of a row. The ranks' shares of it differ from all other sizes of a tiny copy, and it fits into the copy's
table of positions."""
DOCUMENTS = ((5, 16, 6), (27,))
"""The lengths in each row. One document crosses from the first rank to the second."""


@dataclass(frozen=True)
class _PlayedShare(TokenShare):
    """A rank whose exchanges are replaced by what the earlier ranks have left. Later tokens are zeros."""

    earlier: dict[int, list[tuple[Tensor, ...]]] = field(default_factory=dict)
    """The number of a call of attention -> the queries, keys and values of each earlier rank."""
    calls: Iterator[int] = field(default_factory=count)

    def attend(
        self, attend: Attend, q_BNtH: Tensor, k_BKtH: Tensor, v_BKtH: Tensor, kv_head_of: Sequence[int] | None = None
    ) -> Tensor:
        so_far = self.earlier[next(self.calls)]
        so_far.append((q_BNtH, k_BKtH, v_BKtH))
        later = (0, 0, 0, self.total - self.own.stop)
        q_BNTH, k_BKTH, v_BKTH = (nn.functional.pad(torch.cat(xs, 2), later) for xs in zip(*so_far, strict=True))
        heads = q_BNTH.shape[1]
        kv_of_head = [head * k_BKTH.shape[1] // heads for head in range(heads)]
        outputs = []
        for own in filter(None, even_ranges(heads, RANKS)):
            kv = slice(kv_of_head[own[0]], kv_of_head[own[-1]] + 1)
            q_BnTH = q_BNTH[:, own.start : own.stop]
            outputs.append(attend_to_heads(attend, q_BnTH, k_BKTH[:, kv], v_BKTH[:, kv], own, kv_of_head))
        return self.cut(torch.cat(outputs, 1).transpose(1, 2)).contiguous()


class _UnmixedShare(TokenShare):
    """A rank whose attention gives each token its own value."""

    def attend(
        self, attend: Attend, q_BNtH: Tensor, k_BKtH: Tensor, v_BKtH: Tensor, kv_head_of: Sequence[int] | None = None
    ) -> Tensor:
        k_BNtH, v_BNtH = (x.repeat_interleave(q_BNtH.shape[1] // x.shape[1], 1) for x in (k_BKtH, v_BKtH))
        return (v_BNtH * (q_BNtH * k_BNtH).mean(3, keepdim=True).sigmoid()).transpose(1, 2).contiguous()


class _CountedTokens(TorchFunctionMode):
    """Notes whether a layer numbers its tokens by itself. What it does with that may only show in long texts."""

    def __init__(self, tokens: int) -> None:
        super().__init__()
        self._tokens = tokens
        self._is_watching = False
        self.is_found = False

    def watch(self, is_watching: bool, *_: object) -> None:
        """Begin or stop to look at calls. This is a hook of a module."""
        self._is_watching = is_watching

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        self.is_found |= self._is_watching and func is torch.arange and len(result) == self._tokens
        return result


def splits_tokens(architecture: Architecture, copy: TinyCopy | None = None) -> bool:
    """Whether ranks that divide the rows give the logits of transformers' model. `copy` saves making another."""
    if architecture.unreached:  # such a module may choose among the tokens of texts that are longer than these
        return False
    try:
        with quietly():
            if _is_same(copy or tiny_copy(architecture.config, 0), packs=architecture.can_pack):
                return True
            # Where two experts are nearly equally good for a token, rounding decides. That does not happen twice.
            return architecture.has_router and _is_same(tiny_copy(architecture.config, 1), packs=architecture.can_pack)
    except Exception:  # a model that cannot do it fails in its own way, mostly on the object that stands for a mask
        return False


def _is_same(copy: TinyCopy, *, packs: bool) -> bool:
    """Whether divided rows give the undivided logits, with `packs` also packed ones, and tokens stay apart."""
    files = saved_tensors(copy.model)
    inspected = Inspected(copy.config, files, copy.returns)
    architecture = inspected.architecture
    model = ModelConfig(**inspected.sizes(), architecture=architecture.text(), splits_tokens=True)

    def value(name: str, shape: Sequence[int]) -> Tensor:
        return value_in(files, architecture, name)

    stage = build_stage(model, whole_stage(model), 0, values=value, context_ranks=FIRST_RANK)
    generator = torch.Generator().manual_seed(0)
    ids_BT = torch.randint(min(64, model.vocab_size), (len(DOCUMENTS), TOKENS), generator=generator)
    with torch.no_grad():
        if not is_near(_divided(stage, ids_BT, PassContext()), copy.model(input_ids=ids_BT, use_cache=False).logits):
            return False
        packed = PassContext(positions=torch.from_numpy(text_positions(DOCUMENTS)), lengths=DOCUMENTS)
        if packs and not is_near(_divided(stage, ids_BT, packed), stage(ids_BT, context=packed)):
            return False
    return _keeps_tokens_apart(stage, ids_BT)


def _divided(stage: StageModule, ids_BT: Tensor, context: PassContext) -> Tensor:
    earlier: dict[int, list[tuple[Tensor, ...]]] = defaultdict(list)
    shares = [_PlayedShare(replace(FIRST_RANK, rank=rank), TOKENS, earlier) for rank in range(RANKS)]
    return torch.cat([stage(share.cut(ids_BT), context=context.divided(share)) for share in shares], 1)


def _keeps_tokens_apart(stage: StageModule, ids_BT: Tensor) -> bool:
    """Whether no layer mixes tokens outside attention, or numbers them by itself.

    With attention replaced by one that mixes nothing, the last token's logits must have no gradient for earlier tokens.
    A narrow recurrent layer may pass on too little for the logits to show it, but its gradient is not zero.
    """
    assert stage.embedding is not None
    share = _UnmixedShare(FIRST_RANK, TOKENS)
    counted = _CountedTokens(len(share.own))
    vectors: list[Tensor] = []
    with ExitStack() as stack, torch.enable_grad(), counted:
        stack.enter_context(stage.embedding.register_forward_hook(lambda _, __, y: vectors.append(y)))
        watched = dict.fromkeys(stage.layers.values(), True)
        watched |= dict.fromkeys(filter(counts_from_cache, stage.modules()), False)
        for module, is_watched in watched.items():
            stack.enter_context(module.register_forward_pre_hook(partial(counted.watch, is_watched)))
            stack.enter_context(module.register_forward_hook(partial(counted.watch, not is_watched)))
        logits_BtV = stage(share.cut(ids_BT), context=PassContext().divided(share))
    (gradient_BtD,) = torch.autograd.grad(logits_BtV[:, -1].square().sum(), vectors)
    return not counted.is_found and not gradient_BtD[:, :-1].any()
