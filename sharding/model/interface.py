"""What every kind of pipeline stage offers, so that the engine, serving and export need not ask which kind it is.

Legend: B batch, T tokens, W channels at a boundary, D hidden size, V vocabulary.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.utils.checkpoint import checkpoint

from sharding.accelerators import accelerator
from sharding.model.attention_probe import AttentionProbe
from sharding.model.divided_loss import divided_loss
from sharding.model.head import Head, Objective
from sharding.model.kernels import EAGER, Kernels
from sharding.model.kv_cache import KVCache
from sharding.model.named_sums import collecting_sums
from sharding.model.routers import LoadBalance, routers
from sharding.model.row_keys import RowKeys
from sharding.packed_rows import TextLengths, is_distilled, text_lengths, text_positions
from sharding.parallel.context import TokenShare
from sharding.parallel.fp8 import MULTIPLE, Fp8Products
from sharding.parallel.grouped_linear import GroupedLinear
from sharding.parallel.layers import SlicedLinear, VocabParallelEmbedding, without_adapters
from sharding.plan.keeping import Keeping

REGULAR_TOKENS = 128
"""Rows of a multiple of this many tokens may use cuDNN's attention, which is the fastest on an H100 but builds a plan
for each length. At some other lengths, its backward pass returns NaN (github.com/pytorch/pytorch/issues/196678)."""


@dataclass(frozen=True)
class PassContext:
    """What the layers may need to know about the tokens of a pass, besides their activations."""

    ids: Tensor | None = None
    """The token ids [B, T]. A few architectures read them in their layers."""
    positions: Tensor | None = None
    """The position of each token in its own text, [B, T]. None means that each row is a single text."""
    lengths: TextLengths = ()
    """The lengths of each row's texts. They repeat `positions`, so that attention need not wait for the device."""
    is_regular: bool = False
    """Whether the rows are single texts of a length that recurs, as in pre-training; see `REGULAR_TOKENS`."""
    is_distilled: bool = False
    """Whether the microbatch has each row twice, to keep a LoRA model near its base: the even rows pass the layers
    without the adapters, and the odd rows with them. See `sharding.packed_rows`."""
    probe: AttentionProbe | None = None
    """Gets the queries and keys of each layer, in a pass whose attention logits are measured."""
    keeping: Keeping = Keeping()  # noqa: RUF009 - it is frozen
    """Which activations the pass keeps on the GPU in spite of activation checkpointing."""
    kernels: Kernels = EAGER
    """The stage's kernels when the pass began. A block that is computed again needs the same ones."""
    keys: RowKeys | None = None
    """What decides the masks of dropout, in a pass that trains. All other passes have None."""
    text: Tensor | None = None
    """For a custom block: which tokens are no padding, [B, T]. None means that all are text."""
    share: TokenShare | None = None
    """With context parallelism: the tokens of the pass. The tensors have only these, but `lengths` has whole rows."""

    @classmethod
    def of(cls, labels_BT: npt.NDArray[Any] | None, device: str = "cpu", separator: int | None = None) -> PassContext:
        """Return what a microbatch's labels say about its texts. `separator`: see `text_lengths`."""
        if labels_BT is None:
            return cls()
        lengths = text_lengths(labels_BT, separator)
        positions = None
        if lengths:
            positions = torch.from_numpy(text_positions(lengths)).to(
                device, non_blocking=accelerator(device).has_streams
            )
        is_regular = not lengths and labels_BT.shape[1] % REGULAR_TOKENS == 0
        return cls(positions=positions, lengths=lengths, is_regular=is_regular, is_distilled=is_distilled(labels_BT))

    def divided(self, share: TokenShare) -> PassContext:
        """Return the context of a context parallel rank's tokens of these rows."""
        ids, positions, text = map(share.cut, (self.ids, self.positions, self.text))
        keys = None if self.keys is None else replace(self.keys, first_token=share.own.start)
        return replace(self, ids=ids, positions=positions, text=text, keys=keys, share=share)

    def of_odd_rows(self) -> PassContext:
        """Return the context of either half of a distilled microbatch."""
        ids, positions, text = (
            None if tensor is None else tensor[1::2] for tensor in (self.ids, self.positions, self.text)
        )
        lengths = self.lengths[1::2]
        return replace(self, ids=ids, positions=positions, text=text, lengths=lengths, is_distilled=False, keys=None)


NO_CONTEXT = PassContext()


class StageModule(nn.Module, ABC):
    """A contiguous range of a model's layers, with the embedding on the first stage and the head on the last.

    A parameter has the same name in every partition, so checkpoints and hashes do not depend on the layout. The name
    begins with `embedding.`, `layers.N.`, `norm.`, `head.` or `boundaries.N.`, which tells the stage that holds it.
    Only the parameters that are trained require gradients.
    """

    embedding: VocabParallelEmbedding | None
    layers: nn.ModuleDict
    """The blocks, by the number that each has in the whole model."""
    norm: nn.Module | None
    head: Head | None
    activation_checkpointing = False
    """Whether blocks keep only their input, and run again in the backward pass."""
    separator: int | None = None
    """`model.separator_id` if attention stays inside of documents."""
    balance: LoadBalance | None = None
    """What balances the experts of a mixture whose routers learn."""
    fp8: Fp8Products | None = None
    """What computes the matmuls of the blocks after `use_fp8`."""

    def context_of(self, labels_BT: npt.NDArray[Any] | None, device: str = "cpu") -> PassContext:
        """Return the context of a microbatch with these labels. Raises ValueError if the separator is not known yet."""
        if self.separator is not None and self.separator < 0:
            raise ValueError("model.mask_documents needs model.separator_id; set it, or resolve it from the tokenizer.")
        return PassContext.of(labels_BT, device, self.separator)

    @abstractmethod
    def hidden(self, x: Tensor, cache: KVCache | None = None, context: PassContext = NO_CONTEXT) -> Tensor:
        """Compute all but the head: return x_BTW for the next stage, or the head's input x_BTD on the last stage."""

    def call_block(self, block: Callable[..., Any], later: int, context: PassContext, x: Tensor, *others: Any) -> Any:
        """Call a block, with activation checkpointing unless it is among the last `context.keeping.blocks`.

        `later` is the number of blocks that follow it in this stage.
        """
        if not context.is_regular:
            block = partial(_with_any_length, block)
        if not (self.activation_checkpointing and torch.is_grad_enabled()):
            return block(x, *others)
        if later >= context.keeping.blocks:
            return checkpoint(block, x, *others, use_reentrant=False, preserve_rng_state=False)
        # This block keeps its activations on the GPU. torch calls only the innermost saved-tensor hooks, so these
        # hide the block from the hooks of `HostStash`.
        with saved_tensors_hooks(_unmoved, _unmoved) if context.keeping.offloads else nullcontext():
            return block(x, *others)

    def forward(
        self,
        x: Tensor,
        cache: KVCache | None = None,
        labels_BT: Tensor | None = None,
        context: PassContext = NO_CONTEXT,
        objective: Objective | None = None,
    ) -> Tensor:
        """Map token ids [B, T] (integers, first stage) or x_BTW to x_BTW, or to logits_BTV on the last stage.

        With tensor parallelism, the logits are those of this rank's token ids, and other outputs the same on all ranks.
        With a `cache`, the tokens follow those of the earlier calls; that is for generation, without gradients.
        With labels, the last stage returns the `mean_loss` of its logits, which it never has all at once.
        An `objective` gives another loss.
        The loss of a distilled microbatch is the mean KL divergence of its odd rows from the base model.
        With context parallelism, x has this rank's tokens, and the labels and the loss are those of whole rows.
        """
        if context.is_distilled:
            return self._beside_base(x, labels_BT, context.of_odd_rows())
        y = self.hidden(x, cache, context)
        if (sums := collecting_sums()) is not None:
            if self.balance is not None:
                self.balance.add_to(sums)
            y = sums.attached(y)
        return self._through_head(y, labels_BT, objective, context.share)

    def _beside_base(self, x: Tensor, labels_BT: Tensor | None, half: PassContext) -> Tensor:
        """Compute a distilled microbatch: the even rows without adapters and gradients, and the odd rows with them."""
        with torch.no_grad(), without_adapters(self):
            base = self.hidden(x[0::2].contiguous(), None, half)
        tuned = self.hidden(x[1::2].contiguous(), None, half)
        y = torch.stack((base, tuned), 1).flatten(0, 1)
        return self._through_head(y, labels_BT, None, half.share, is_distilled=True)

    def _through_head(
        self,
        y: Tensor,
        labels_BT: Tensor | None,
        objective: Objective | None,
        share: TokenShare | None,
        *,
        is_distilled: bool = False,
    ) -> Tensor:
        if self.head is None:
            return y
        if share is not None and labels_BT is not None:
            return divided_loss(self.head, y, labels_BT, objective, share, is_distilled=is_distilled)
        output: Tensor = self.head(y, labels_BT, objective, is_distilled=is_distilled)
        return output

    @abstractmethod
    def mean_loss(self, logits_BTV: Tensor, labels_BT: Tensor) -> Tensor:
        """Return the mean cross-entropy of the last stage's output in nats; with tensor parallelism, of all ranks."""

    def last_before_boundary(self, layer: int) -> nn.Module:
        """Return the module whose output travels, if a boundary follows this layer."""
        return self.layers[str(layer)]

    def use_kernels(self, kernels: Kernels) -> None:
        """Compute later passes with these kernels, where the stage has a place for them."""
        if self.head is not None:
            self.head.kernels = kernels
        if self.fp8 is not None:
            self.fp8.cast = kernels.fp8_cast

    def use_fp8(self) -> None:
        """Let the linear layers of the blocks multiply in FP8.

        Routers do not, since rounding would change their choices, nor do layers that would be mostly padding. Routed
        experts do not either: torchao's grouped matmul needs each expert's rows to be a multiple of 16.
        """
        layers: list[SlicedLinear] = []
        for block in self.layers.values():
            excluded = [block.get_submodule(path) for path in routers(block)]
            excluded += [module for module in block.modules() if isinstance(module, GroupedLinear)]
            in_bf16 = {layer for module in excluded for layer in module.modules()}
            layers += [layer for layer in block.modules() if isinstance(layer, SlicedLinear) and layer not in in_bf16]
        self.fp8 = Fp8Products([layer for layer in layers if min(layer.weight_slice.shape) >= MULTIPLE])

    def compile_blocks(self) -> None:
        """Let torch compile each block as a whole when it first computes. `Stage.use_kernels` needs fewer graphs."""
        for block in self.layers.values():
            block.compile()


def _with_any_length(block: Callable[..., Any], x: Tensor, *others: Any) -> Any:
    with accelerator(x.device).attention_for_any_length():
        return block(x, *others)


def _unmoved(tensor: Tensor) -> Tensor:
    """Save a tensor for the backward pass where it is.

    It is detached, since a saved output would keep its own graph alive. A parameter is not, because ZeRO 3 exchanges
    its values until it is used.
    """
    return tensor if isinstance(tensor, nn.Parameter) else tensor.detach()
