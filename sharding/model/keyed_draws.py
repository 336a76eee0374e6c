"""Replaces the random numbers that transformers' modules and custom blocks draw by those of `RowKeys`.

A microbatch may be recomputed elsewhere, and must then meet the same dropout masks. So `keyed_draws` intercepts torch's
random operators, and fills their results from hashes of each row's *key* (`row_keys.py`).

The code that draws is not ours, so a tensor's shape has to tell which row each of its values belongs to. A trial before
the run confirms that: a row must come out the same alone as in a microbatch.

Legend: B rows, T tokens, N heads, n the tokens that an expert gets.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode
from torch.utils._python_dispatch import TorchDispatchMode

from sharding.model.row_keys import RowKeys, attention_with_dropout, is_below, joined, random_bits
from sharding.parallel.own_heads import first_own_head

aten = torch.ops.aten
_SDPA_ARGUMENTS = ("query", "key", "value", "attn_mask", "dropout_p", "is_causal", "scale")
_UNIFORM = (aten.rand, aten.rand_like, aten.uniform_, aten.uniform)
_NORMAL = (aten.randn, aten.randn_like, aten.normal_, aten.normal)
_BERNOULLI = (aten.bernoulli, aten.bernoulli_)
_SCATTERS = (aten.index_add, aten.index_add_, aten.index_put, aten.index_put_, aten.index_copy, aten.index_copy_)
"""The operators that put the results for gathered tokens back, which ends an expert's computation."""


class UnkeyedDrawError(ValueError):
    """Code draws random numbers in a way that a repeated microbatch would not repeat."""


@contextmanager
def keyed_draws(keys: RowKeys, tokens: int) -> Iterator[None]:
    """Give all draws of this thread the numbers of these rows, which have this many tokens, while the block lasts."""
    draws = _Draws(keys, tokens)
    with _UnfusedAttention(draws), draws:
        yield


def draws_numbers(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    """Whether a call of one of torch's operators is random. Fused attention is only so with dropout."""
    if torch.Tag.nondeterministic_seeded not in func.tags:
        return False
    arguments = _by_name(func, args, kwargs)
    return all(arguments.get(switch) not in (0, False) for switch in ("dropout_p", "dropout", "train", "training"))


def _by_name(func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> dict[str, Any]:
    """Return all arguments of an operator's call by name, with their defaults."""
    declared = func._schema.arguments
    defaults = {argument.name: argument.default_value for argument in declared}
    return defaults | dict(zip(defaults, args, strict=False)) | kwargs


class _Draws(TorchDispatchMode):
    """Intercepts torch's operators, and replaces the results of the random ones.

    Usually a draw gets the rows' keys at the next place, so the n-th draw of a block is the same in every repetition.
    That fails for a mixture's experts, which each get only some tokens, and may not run at all. So the class watches
    for an indexing call that *gathers* tokens. Until their results are scattered back, a draw with one row for each
    gathered token uses those tokens' own keys.
    """

    def __init__(self, keys: RowKeys, tokens: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._keys = keys
        self._rows = len(keys.rows)
        self._tokens = tokens
        self._count = 0
        self._gather: tuple[int, Callable[[Tensor], Tensor]] | None = None
        """How many tokens were last picked from all, as for an expert, and what picks them from [B, T] again."""
        self._token_keys: Tensor | None = None
        """The next key of each token. An expert without tokens draws nothing, so each token counts its own draws."""

    def __torch_dispatch__(self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if draws_numbers(func, args, kwargs):
            return self._drawn(func, args, kwargs)
        result = func(*args, **kwargs)
        if func in (aten.index.Tensor, aten.index_select.default):
            self._note_gather(func, args, result)
        elif func.overloadpacket in _SCATTERS:
            self._gather = None
        return result

    def next_keys(self) -> RowKeys:
        self._count += 1
        return self._keys.at(self._count)

    def _note_gather(self, func: Any, args: Sequence[Any], result: Tensor) -> None:
        """Remember which tokens an indexing call picks, as for an expert, so that draws can use their keys."""
        source, *indices = args
        leading = tuple(source.shape[:-1])
        if result.ndim != 2 or leading not in ((self._rows * self._tokens,), (self._rows, self._tokens)):
            return
        if func is aten.index_select.default:
            takes_tokens = indices[0] == 0
        else:
            # A boolean mask indexes as many axes as it has, and any other index one.
            axes = [1 if index is None or index.dtype is not torch.bool else index.ndim for index in indices[0]]
            takes_tokens = sum(axes) == len(leading)
        if takes_tokens:
            self._gather = len(result), lambda places_BT: func(places_BT.view(leading), *indices)

    def _bits(self, shape: Sequence[int], device: torch.device) -> Tensor:
        """Return uniform int32 values for a tensor of this shape.

        The shape is tried as [tokens, width], [T, B, width], [B, N, T, T] and [a multiple of B, ...], in this order.
        Any other shape gets values that all rows of the step share.
        """
        rows = self._rows
        tokens = self._tokens
        is_gathered = self._gather is not None and tuple(shape[:1]) == self._gather[:1]
        is_flat = tuple(shape[:1]) == (rows * tokens,) and tuple(shape) != (rows, tokens)
        if len(shape) == 2 and (is_gathered or is_flat):
            return random_bits(self._keys_of_tokens(shape[0], device), shape[1:])
        keys = self.next_keys()
        if len(shape) == 3 and tuple(shape[:2]) == (tokens, rows) and tokens != rows:  # without `batch_first`
            return random_bits(keys.tensor(device), (tokens, shape[2]), (keys.first_token,)).transpose(0, 1)
        if len(shape) == 4 and shape[0] == rows and (first := first_own_head()) is not None:  # of unfused attention
            return random_bits(keys.tensor(device), (1, *shape[1:]), (0, first, 0)).view(*shape)
        if shape and shape[0] % rows == 0:  # the rows may be joined with the heads, as in [B x N, T, T]
            starts = [0] * len(shape)
            if tokens in shape[1:]:
                starts[shape.index(tokens, 1)] = keys.first_token
            return random_bits(keys.tensor(device), (shape[0] // rows, *shape[1:]), starts).view(*shape)
        return random_bits(keys.of_step(device), shape)

    def _keys_of_tokens(self, count: int, device: torch.device) -> Tensor:
        """Return the keys of the `count` gathered tokens, or else of all, and advance them for the next draw."""
        places = torch.arange(self._rows * self._tokens, device=device)
        if self._token_keys is None:
            keys_B = self._keys.at("tokens").tensor(device)
            self._token_keys = joined(keys_B[places // self._tokens], places % self._tokens + self._keys.first_token)
        if self._gather is not None and self._gather[0] == count:
            places = self._gather[1](places)
        keys_n = self._token_keys[places]
        self._token_keys[places] = joined(keys_n, torch.zeros_like(keys_n))
        return keys_n

    def _drawn(self, func: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Return a random operator's result from keyed numbers. An unknown operator is decomposed into known ones."""
        kind = func.overloadpacket
        arguments = _by_name(func, args, kwargs)
        if kind is aten.native_dropout:
            x = arguments["input"]
            is_kept = is_below(self._bits(x.shape, x.device), 1 - arguments["p"])
            # `or 1` avoids a division by zero when everything is dropped.
            return x * is_kept / (1 - arguments["p"] or 1), is_kept
        if kind not in (*_UNIFORM, *_NORMAL, *_BERNOULLI, aten.exponential_):
            with self:
                result = func.decompose(*args, **kwargs)
            if result is NotImplemented:
                raise UnkeyedDrawError(f"torch's {kind.__name__} cannot follow the seed of a run")
            return result
        target = _target(func, arguments)
        bits = self._bits(target.shape, target.device)
        chance = arguments["self"] if func is aten.bernoulli.default else arguments.get("p")
        if isinstance(chance, float):
            return target.copy_(is_below(bits, chance))
        # The top 23 bits, from -2**22 on, are shifted to the middles of 2**23 equal intervals.
        uniform = (bits >> 9).float().add_(2**22 + 0.5).div_(2**23)  # strictly between 0 and 1
        return target.copy_(_distributed(kind, uniform, arguments, chance))


def _target(func: Any, arguments: dict[str, Any]) -> Tensor:
    """Return the tensor that a random operator fills."""
    if func.overloadpacket.__name__.endswith("_"):
        written: Tensor = arguments["self"]
        return written
    options = {name: arguments.get(name) for name in ("dtype", "device")}
    if arguments.get("size") is not None:
        return torch.empty(arguments["size"], **options)
    tensors = [value for value in arguments.values() if isinstance(value, Tensor)]
    shape = torch.broadcast_shapes(*(tensor.shape for tensor in tensors))  # type: ignore[no-untyped-call]
    return torch.empty_like(tensors[0].expand(shape), **options)


def _distributed(kind: Any, uniform: Tensor, arguments: dict[str, Any], chance: Any) -> Any:
    """Turn uniform values into those of an operator's distribution."""
    if kind in _BERNOULLI:
        return uniform < chance
    if kind in _NORMAL:
        return arguments.get("mean", 0.0) + arguments.get("std", 1.0) * math.sqrt(2) * torch.erfinv(2 * uniform - 1)
    if kind is aten.exponential_:
        return -uniform.log() / arguments["lambd"]
    lowest = arguments.get("from", 0.0)
    return lowest + (arguments.get("to", 1.0) - lowest) * uniform


class _UnfusedAttention(TorchFunctionMode):
    """Keeps dropout out of the fused kernels of attention, which have their own generator."""

    def __init__(self, draws: _Draws) -> None:
        super().__init__()
        self._draws = draws

    def __torch_function__(
        self, func: Callable[..., Any], types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if func is nn.functional.scaled_dot_product_attention:
            arguments = dict(zip(_SDPA_ARGUMENTS, args, strict=False)) | kwargs
            if not arguments.get("dropout_p"):
                return func(*args, **kwargs)
            is_masked = arguments.get("is_causal") or arguments.get("attn_mask") is not None
            if is_masked and arguments["query"].ndim == 4 and len(arguments["query"]) == self._draws._rows:
                return self._attended(arguments)
        elif func is not nn.functional.multi_head_attention_forward:
            return func(*args, **kwargs)
        with sdpa_kernel(SDPBackend.MATH):
            return func(*args, **kwargs)

    def _attended(self, arguments: dict[str, Any]) -> Tensor:
        q_BNTH = arguments["query"]
        first = first_own_head() or 0
        heads_N = torch.arange(first, first + q_BNTH.shape[1], device=q_BNTH.device)
        keys_BN = joined(self._draws.next_keys().tensor(q_BNTH.device)[:, None], heads_N)
        scale = q_BNTH.shape[-1] ** -0.5 if arguments.get("scale") is None else arguments["scale"]
        mask = arguments.get("attn_mask")
        return attention_with_dropout(
            q_BNTH, arguments["key"], arguments["value"], mask, keys_BN, arguments["dropout_p"], scale
        )
