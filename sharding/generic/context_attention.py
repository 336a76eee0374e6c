"""transformers' attention under context parallelism, registered in its attention and mask interfaces.

The model's own `forward` gets a rank's tokens with their positions in the whole row. In the place of each mask it gets
a `RowMask`, which says how to make any part of the whole row's mask, and which its layers hand to the attention.
So no mask of a row's length squared exists: documents are taken apart, and a window is computed in blocks of queries.

Legend: B batch, T all tokens of a row, t those of a rank, n and k the query and key/value heads of a rank, H head size,
R those of all rows, L those of a document, Q the queries of a block, S the keys that they see.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from sharding.accelerators import accelerator
from sharding.generic.library import library
from sharding.model.documents import flash_documents
from sharding.packed_rows import TextLengths
from sharding.parallel.context import TokenShare
from sharding.parallel.own_heads import own_heads
from sharding.pretrained.transformers_version import UnfitModelError

FEWEST_QUERIES = 256
"""The least size of a block of queries. Smaller blocks would take more calls, and larger ones compute more that the
mask hides."""
EAGER_QUERIES = 1024
"""The size of a block of queries without a window, if no fused kernel computes it."""
_PREFIX = "divided_"
_rows: ContextVar[tuple[TokenShare, TextLengths] | None] = ContextVar("divided_rows", default=None)


def divide_attention(model: Any, layers: Sequence[nn.Module], *, has_length_switch: bool) -> None:
    """Let a model's passes inside of `divided_rows` have only some tokens of each row. Others stay as they are.

    Raises UnfitModelError.

    Args:
        model: that of a `Shell`.
        layers: its real ones.
        has_length_switch: whether its rotary frequencies depend on the length of a text.
    """
    for module in (module for layer in layers for module in layer.modules()):
        if has_length_switch and hasattr(module, "rope_type"):
            raise UnfitModelError("its layers take the length of a text from their own tokens")
        if counts_from_cache(module):
            module.register_forward_pre_hook(_after_earlier_tokens, with_kwargs=True)
    transformers = library()
    usual = model.config.get_text_config()._attn_implementation
    fused = None if usual == "eager" else transformers.AttentionInterface()[usual]
    transformers.AttentionInterface.register(_PREFIX + usual, partial(_attention, fused))
    transformers.AttentionMaskInterface.register(_PREFIX + usual, partial(_mask, usual))
    model.config._attn_implementation = _PREFIX + usual
    for module in model.modules() if has_length_switch else ():
        if hasattr(module, "rope_type"):
            vars(module)["forward"] = partial(_with_last_position, module.forward)


def counts_from_cache(module: nn.Module) -> bool:
    """Whether an attention module numbers its tokens from the length of its cache on, as for Llama 4's temperature."""
    return bool(getattr(module, "attn_temperature_tuning", False))


@dataclass(frozen=True)
class _EarlierTokens:
    """A cache that has only the length of what the earlier ranks have of a row."""

    count: int

    def get_seq_length(self, layer: int = 0) -> int:
        return self.count

    def update(self, key: Tensor, value: Tensor, *args: Any, **kwargs: Any) -> tuple[Tensor, Tensor]:
        return key, value


def _after_earlier_tokens(module: nn.Module, args: Any, kwargs: dict[str, Any]) -> tuple[Any, dict[str, Any]]:
    if not isinstance(mask := kwargs.get("attention_mask"), RowMask):
        return args, kwargs
    name = "cache" if "cache" in kwargs else "past_key_values"
    return args, kwargs | {name: _EarlierTokens(mask.share.own.start)}


@contextmanager
def divided_rows(share: TokenShare, lengths: TextLengths) -> Iterator[None]:
    """Tell the model whose `forward` runs meanwhile which tokens it has, and the lengths of the rows' documents."""
    with _rows.set((share, lengths)):
        yield


def _with_last_position(forward: Callable[..., Any], x: Tensor, position_ids: Tensor, *args: Any, **kwargs: Any) -> Any:
    """Rotary tables take the length of a text from the largest position, so all ranks show them the same one."""
    if (rows := _rows.get()) is None:
        return forward(x, position_ids, *args, **kwargs)
    share, lengths = rows
    longest = max(map(max, lengths), default=share.total)
    tables = forward(x, nn.functional.pad(position_ids, (0, 1), value=longest - 1), *args, **kwargs)
    return tree_map_only(Tensor, lambda table: table[..., :-1, :], tables)


@dataclass(frozen=True, eq=False)
class RowMask:
    """What the tokens of whole rows see. All layers of one kind share it."""

    share: TokenShare
    lengths: TextLengths
    request: dict[str, Any]
    """The arguments with which the model has asked for its mask. They describe that of a single document."""
    make: Callable[..., Tensor]
    """transformers' function that makes a mask of such arguments."""
    _of_window: dict[tuple[int, int], Tensor] = field(default_factory=dict)

    @property
    def is_plain(self) -> bool:
        """Whether it is causal, with nothing else but a window."""
        return bool(self.request.get("allow_is_causal_skip")) and not self.request.get("use_vmap")

    @property
    def window(self) -> int:
        """The size of a sliding window or of a chunk; 0 if a token may see any earlier one."""
        return (self.request.get("local_size") or 0) if self.is_plain else 0

    def part(self, queries: range, keys: range) -> Tensor:
        """Return what is added to the scores of these tokens of a document, [1, 1, Q, S]."""
        if not self.window:
            return self._made(queries, keys)
        # Blocks begin at multiples of the window, so those of one shape have the same mask.
        shape = (len(queries), len(keys))
        if shape not in self._of_window:
            self._of_window[shape] = self._made(queries, keys)
        return self._of_window[shape]

    def _made(self, queries: range, keys: range) -> Tensor:
        place = {"q_length": len(queries), "q_offset": queries.start, "kv_length": len(keys), "kv_offset": keys.start}
        return self.make(**self.request | place | {"batch_size": 1, "attention_mask": None})


def _mask(usual: str, **request: Any) -> Any:
    masks = library().AttentionMaskInterface()
    if (rows := _rows.get()) is None:
        return masks[usual](**request)
    return RowMask(*rows, request, masks["eager"])


def _attention(
    fused: Any, module: Any, query: Tensor, key: Tensor, value: Tensor, attention_mask: Any, *args: Any, **kwargs: Any
) -> Any:
    """Return the output [B, t, heads, H], and no weights. transformers passes some of the arguments by name."""
    # Without a fused kernel, each family has a function of its own, which may add sinks or cap the scores.
    kernel = fused or sys.modules[type(module).__module__].eager_attention_forward
    if not isinstance(attention_mask, RowMask):
        if _rows.get() is not None:
            raise UnfitModelError("its attention does not get the masks of transformers")
        return kernel(module, query, key, value, attention_mask, *args, **kwargs)
    attend = _WholeRows(kernel, fused is not None, module, attention_mask, args, kwargs)
    if kwargs.get("dropout") and attention_mask.share.group.rank >= query.shape[1]:
        torch.rand(1)  # a rank without heads has to draw, too, since draws are numbered
    exchanged = attention_mask.share.attend
    if torch.compiler.is_compiling():
        exchanged = torch.compiler.disable(exchanged)  # type: ignore[no-untyped-call]
    return exchanged(attend, query, key.to(query.dtype), value.to(query.dtype)), None


class _SomeHeads:
    """An attention module as its kernel sees it on a rank that has only some of its heads."""

    def __init__(self, module: nn.Module, heads: range, kv_heads: int) -> None:
        self._module = module
        self.num_key_value_groups = len(heads) // kv_heads
        if isinstance(sinks := getattr(module, "sinks", None), Tensor):
            self.sinks = sinks[heads.start : heads.stop]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


@dataclass(frozen=True)
class _WholeRows:
    """Computes one layer's attention for all tokens and some heads; see `Attend`."""

    kernel: Callable[..., Any]
    is_fused: bool
    module: nn.Module
    mask: RowMask
    args: tuple[Any, ...]
    kwargs: dict[str, Any]

    def __call__(self, q_BnTH: Tensor, k_BkTH: Tensor, v_BkTH: Tensor, heads: range) -> Tensor:
        module = _SomeHeads(self.module, heads, k_BkTH.shape[1])
        if self.kwargs.get("dropout"):
            with own_heads(heads):
                return self._usual(module, q_BnTH, k_BkTH, v_BkTH, self._whole_mask(q_BnTH))
        if not self.mask.lengths:
            return self._document(module, q_BnTH, k_BkTH, v_BkTH)
        lengths = [length for row in self.mask.lengths for length in row]
        in_one_row = [x.transpose(1, 2).flatten(0, 1)[None] for x in (q_BnTH, k_BkTH, v_BkTH)]
        if self._is_causal(max(lengths)) and self._takes_variable_lengths(q_BnTH, k_BkTH, v_BkTH):
            q_1RnH, k_1RkH, v_1RkH = in_one_row
            y_1RnH = flash_documents(q_1RnH, k_1RkH, v_1RkH, lengths, self.kwargs.get("scaling"))
        else:
            documents = zip(*(torch.split(x, lengths, 1) for x in in_one_row), strict=True)
            outputs = [self._document(module, *(x.transpose(1, 2) for x in document)) for document in documents]
            y_1RnH = torch.cat([y.transpose(1, 2) for y in outputs], 1)
        return torch.unflatten(y_1RnH[0], 0, (len(q_BnTH), -1)).transpose(1, 2)

    def _is_causal(self, length: int) -> bool:
        """Whether a fused kernel can compute a document of this length without a mask."""
        return self.is_fused and self.mask.is_plain and not 0 < self.mask.window < length

    def _takes_variable_lengths(self, q_BnTH: Tensor, k_BkTH: Tensor, v_BkTH: Tensor) -> bool:
        """Whether one call of flash attention computes all documents as the model's kernel would."""
        if self.args or self.kwargs.get("position_bias") is not None:
            return False
        return accelerator(q_BnTH.device).has_varlen_flash(q_BnTH, k_BkTH, v_BkTH)

    def _document(self, module: _SomeHeads, q_BnLH: Tensor, k_BkLH: Tensor, v_BkLH: Tensor) -> Tensor:
        if self._is_causal(q_BnLH.shape[2]):
            return self._usual(module, q_BnLH, k_BkLH, v_BkLH, None)
        window = self.mask.window
        size = window * -(-FEWEST_QUERIES // window) if window else EAGER_QUERIES
        # Split, not sliced: the gradient of each slice would have the length of the document.
        q_blocks, k_blocks, v_blocks = (torch.split(x, size, 2) for x in (q_BnLH, k_BkLH, v_BkLH))
        outputs = []
        for number, q_BnQH in enumerate(q_blocks):
            queries = range(number * size, number * size + q_BnQH.shape[2])
            keys = range(max(0, queries.start - window) if window else 0, queries.stop)
            k_BkSH, v_BkSH = (_last_tokens(blocks[: number + 1], len(keys)) for blocks in (k_blocks, v_blocks))
            outputs.append(self._usual(module, q_BnQH, k_BkSH, v_BkSH, self.mask.part(queries, keys)).transpose(1, 2))
        return (outputs[0] if len(outputs) == 1 else torch.cat(outputs, 1)).transpose(1, 2)

    def _whole_mask(self, q_BnTH: Tensor) -> Tensor:
        """Return [B, 1, T, T]. The masks of dropout are those of whole rows, and no fused kernel takes them anyway."""
        batch, _, tokens, _ = q_BnTH.shape
        mask_B1TT = q_BnTH.new_full((batch, 1, tokens, tokens), torch.finfo(q_BnTH.dtype).min)
        for mask_1TT, lengths in zip(mask_B1TT, self.mask.lengths or [(tokens,)] * batch, strict=True):
            start = 0
            for length in lengths:
                document = slice(start, start + length)
                mask_1TT[:, document, document] = self.mask.part(range(length), range(length))[0]
                start += length
        return mask_B1TT

    def _usual(self, module: _SomeHeads, q: Tensor, k: Tensor, v: Tensor, mask: Tensor | None) -> Tensor:
        """Call the model's own kernel, and return [B, n, Q, H]."""
        y_BQnH: Tensor = self.kernel(module, q, k, v, mask, *self.args, **self.kwargs)[0]
        return y_BQnH.transpose(1, 2)


def _last_tokens(blocks: tuple[Tensor, ...], count: int) -> Tensor:
    """Return the last `count` tokens of consecutive blocks [B, k, tokens, H]."""
    taken: list[Tensor] = []
    for block in reversed(blocks):
        if count <= 0:
            break
        taken.insert(0, block if count >= block.shape[2] else block[:, :, -count:])
        count -= block.shape[2]
    return taken[0] if len(taken) == 1 else torch.cat(taken, 2)
