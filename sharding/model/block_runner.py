"""Runs a user's custom block, which only maps one tensor to another, with what the built-in block supports.

`BlockRunner` replaces the block's `forward`, and adds masks for packed documents, caches for generation, and ZeRO 3.

A *tokenwise* block mixes tokens only in the `Attention` of `tessera.nn`. Those layers are handed the documents and the
caches, and the block runs once. Any other block, such as a recurrent one, runs once for each document. To generate, it
keeps its inputs, and computes all tokens again.

Legend: B batch, T tokens, S these and the earlier tokens, D hidden size.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks

from sharding.model.blocks import Attention
from sharding.model.interface import NO_CONTEXT, PassContext
from sharding.model.kernels import EAGER
from sharding.model.keyed_draws import keyed_draws
from sharding.model.kv_cache import LayerCache
from sharding.model.named_sums import collecting_sums
from sharding.part_errors import note_error

CALLS_PART = "block"
"""An exception whose traceback passes through this module is blamed on the user's block."""
Caches = Sequence[tuple[slice, LayerCache]]
"""For each of the sequences that share a pass, its tokens in the input and its cache."""
TEXT_MASK = "text_mask"
"""A block whose `forward` has an argument of this name gets a mask [B, T] that is false for padding."""


def takes_text_mask(block: nn.Module) -> bool:
    """Whether a block, as its author has built it, asks which tokens are padding."""
    return TEXT_MASK in inspect.signature(block.forward).parameters


def mask_argument(takes_mask: bool, x_BTD: Tensor, text_BT: Tensor | None = None) -> dict[str, Tensor]:
    """Return the further arguments of a block's `forward`. Without `text_BT`, all tokens are text."""
    if not takes_mask:
        return {}
    return {TEXT_MASK: x_BTD.new_ones(x_BTD.shape[:2], dtype=torch.bool) if text_BT is None else text_BT}


class BlockRunner:
    """Takes the place of a block's `forward`. A module around the block would change the names of its parameters."""

    def __init__(self, block: nn.Module, layer: int, *, is_tokenwise: bool, is_random: bool) -> None:
        self._block = block.eval()
        self._layer = layer
        self._forward: Callable[..., Tensor] = block.forward
        self._takes_mask = takes_text_mask(block)
        self._is_random = is_random
        self._is_tokenwise = is_tokenwise
        self._attentions = [layer for layer in block.modules() if isinstance(layer, Attention)]
        # DeepSpeed then gathers all parameters for the whole call. Ranks may use different ones, as with experts.
        vars(block).update(forward=self, _z3_leaf=True)

    def compile(self) -> None:
        """Let torch compile the block's own code when it first computes."""
        self._forward = torch.compile(self._forward)

    def __call__(
        self, x_BTD: Tensor, cache: LayerCache | Caches | None = None, context: PassContext = NO_CONTEXT
    ) -> Tensor:
        """Return the block's output. Each trained parameter gets a gradient, which is 0 for an unused expert."""
        if cache is not None:
            caches = [(slice(0, x_BTD.shape[1]), cache)] if isinstance(cache, LayerCache) else cache
            return self._continued(x_BTD, caches).to(x_BTD.dtype)
        if self._is_random and context.keys is not None:  # compiled kernels do not run while draws are replaced
            context = replace(context, keys=context.keys.at(self._layer), kernels=EAGER)
        weights_BT = _token_weights(x_BTD, context.text)
        with _saving_no_gathered_weights(self._block):
            if self._is_tokenwise or not context.lengths:
                y_BTD = self._with_context(x_BTD, context, weights_BT)
            else:
                y_BTD = self._by_document(x_BTD, context, weights_BT)
        return with_zero_gradients(y_BTD, self._block).to(x_BTD.dtype)

    def _with_context(self, x_BTD: Tensor, context: PassContext, weights_BT: Tensor, part: float = 1.0) -> Tensor:
        """Run the block once, with its context, named sums and keyed random numbers.

        `part` is the share of the microbatch's tokens that `x_BTD` has.
        """
        self._hand_out(context)
        with ExitStack() as stack:
            if (sums := collecting_sums()) is not None:
                stack.enter_context(sums.inside_block(weights_BT, part))
            if self._is_random and context.keys is not None:
                stack.enter_context(keyed_draws(context.keys, x_BTD.shape[1]))
            try:
                y_BTD = self._call(x_BTD, context.text)
            except Exception as error:
                if not note_error(error, in_block=True):
                    raise
                y_BTD = x_BTD * math.nan
        if y_BTD.requires_grad:
            # A block may recompute parts of itself in the backward pass, after other microbatches have passed.
            y_BTD.register_hook(lambda _: self._hand_out(context))  # type: ignore[no-untyped-call]
        return y_BTD

    def _call(self, x_BTD: Tensor, text_BT: Tensor | None = None) -> Tensor:
        return self._forward(x_BTD, **mask_argument(self._takes_mask, x_BTD, text_BT))

    def _hand_out(self, context: PassContext) -> None:
        """Give the pass's context to the block's attention layers, and set the block's training mode."""
        trains = context.keys is not None
        if self._block.training != trains:
            self._block.train(trains)
        for attention in self._attentions:
            attention.pass_context = context

    def _by_document(self, x_BTD: Tensor, context: PassContext, weights_BT: Tensor) -> Tensor:
        """Run the block on each document of the packed rows alone, and join the outputs."""
        outputs = []
        for row, lengths in enumerate(context.lengths):
            for number, (start, stop) in enumerate(pairwise([0, *accumulate(lengths)])):
                place = slice(row, row + 1), slice(start, stop)
                keys = context.keys and context.keys.of_row(row)
                if keys and number:  # the first document keeps the row's keys, as in a row with a single text
                    keys = keys.at(f"document {number}")
                text = None if context.text is None else context.text[place]
                alone = replace(context, positions=None, lengths=(), keys=keys, text=text)
                part = (stop - start) / weights_BT.numel()
                outputs.append(self._with_context(x_BTD[place].clone(), alone, weights_BT[place], part))
        return torch.cat(outputs, 1).view_as(x_BTD)

    def _continued(self, x_BTD: Tensor, caches: Caches) -> Tensor:
        """Return the output for new tokens that follow those in the caches."""
        self._hand_out(NO_CONTEXT)
        if not self._is_tokenwise:
            return torch.cat([self._computed_again(x_BTD[:, tokens], cache) for tokens, cache in caches], 1)
        try:
            for number, attention in enumerate(self._attentions):
                attention.pass_caches = [(tokens, cache.part(number)) for tokens, cache in caches]
            y_BTD = self._call(x_BTD)
        finally:
            for attention in self._attentions:
                attention.pass_caches = ()
        for tokens, cache in caches:
            cache.tokens += tokens.stop - tokens.start
        return y_BTD

    def _computed_again(self, x_BTD: Tensor, cache: LayerCache) -> Tensor:
        """Append the input to the cache, run the block on all tokens so far, and return the output of the new ones."""
        all_B1SD, _ = cache.extend(x_BTD[:, None], x_BTD[:, None])
        return self._call(all_B1SD[:, 0].clone())[:, -x_BTD.shape[1] :]


def _token_weights(x_BTD: Tensor, text_BT: Tensor | None) -> Tensor:
    """Return the weights of a mean over each row's text, and then over the rows."""
    rows, tokens = x_BTD.shape[:2]
    if text_BT is None:
        return torch.full((rows, tokens), 1 / (rows * tokens), device=x_BTD.device)
    return text_BT / (rows * text_BT.sum(1, keepdim=True).clamp(min=1))


def with_zero_gradients(y: Tensor, module: nn.Module) -> Tensor:
    """Return a module's output, whose backward pass gives each of its trained parameters a gradient."""
    trained = [parameter for parameter in module.parameters() if parameter.requires_grad]
    output: Tensor = _ZeroGradients.apply(y, *trained)
    return output


class _ZeroGradients(torch.autograd.Function):
    """Returns its first argument, and adds zeros to the gradients of the others."""

    @staticmethod
    def forward(ctx: Any, y: Tensor, *parameters: Tensor) -> Tensor:
        ctx.zeros = [parameter.new_zeros(()).expand(parameter.shape) for parameter in parameters]
        return y.view_as(y)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, ...]:
        return gradients[0], *ctx.zeros


@dataclass(frozen=True)
class _ViewOfParameter:
    """Names a view without holding its memory."""

    parameter: nn.Parameter
    shape: Sequence[int]
    strides: Sequence[int]
    offset: int

    def view(self) -> Tensor:
        first = int(self.parameter.storage_offset()) + self.offset
        return self.parameter.detach().as_strided(self.shape, self.strides, first)


def _saving_no_gathered_weights(block: nn.Module) -> AbstractContextManager[object]:
    """With ZeRO 3, let the backward pass read the weights that are gathered for it.

    A linear layer saves a view of its weight. That would keep the whole weight in memory after ZeRO has released it.
    """
    if not (torch.is_grad_enabled() and hasattr(next(block.parameters()), "ds_id")):
        return nullcontext()
    # Only the innermost hooks count, so these pass all else on to those of recomputation or offloading.
    outer: Any = torch._C._autograd._top_saved_tensors_default_hooks(False)
    pack_other, unpack_other = outer or (Tensor.detach, lambda tensor: tensor)

    def pack(tensor: Tensor) -> object:
        base = tensor if tensor._base is None else tensor._base
        if not isinstance(base, nn.Parameter) or base.dtype is not tensor.dtype:
            return pack_other(tensor)
        offset = int(tensor.storage_offset() - base.storage_offset())
        return _ViewOfParameter(base, tensor.shape, tensor.stride(), offset)

    def unpack(saved: Any) -> Tensor:
        return saved.view() if isinstance(saved, _ViewOfParameter) else unpack_other(saved)

    return saved_tensors_hooks(pack, unpack)
