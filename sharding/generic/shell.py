"""A model of transformers whose embedding, layers and head are computed by the caller.

The model's own `forward` runs on every stage, so masks, positions and scalings are the library's. What another stage
holds is zeros without memory, and the pass is left by an exception as soon as the stage's output exists.

Legend: B batch, T tokens, S those with the cached ones, D hidden size.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from sharding.generic.library import compute_buffers
from sharding.pretrained.transformers_version import UnfitModelError


@dataclass(frozen=True)
class LayerCall:
    """What the model passes to one of its layers."""

    layer: int
    x: Tensor
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class PassEnded(Exception):  # noqa: N818  (it is no error)
    """Carries a tensor out of the model's `forward`."""


def end_pass(x: Tensor) -> Tensor:
    """Let `Shell.run` return this tensor."""
    raise PassEnded(x)


def zeros_without_memory(like: Tensor, device: str) -> Tensor:
    """Return zeros of a tensor's shape and type, which are all the same element."""
    return torch.zeros((), dtype=like.dtype, device=device).expand(like.shape)


def cache_argument(model: Any) -> str | None:
    """Return the name under which a model takes one of transformers' caches, if it does."""
    known = inspect.signature(model.forward).parameters
    return next((name for name in ("cache", "past_key_values", "cache_params") if name in known), None)


class _Placeholder(nn.Module):
    """Stands in the model's list of layers. Some models read attributes of their layers; these are the real one's."""

    def __init__(self, real: nn.Module, layer: int, compute: Callable[[LayerCall], Any]) -> None:
        super().__init__()
        vars(self).update(_real=real, _layer=layer, _compute=compute)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self)["_real"], name)

    def __call__(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Any:
        return self._compute(LayerCall(self._layer, hidden_states, args, kwargs))


class Shell:
    """Takes over a model of `empty_model`. It computes one pass at a time.

    Args:
        model: on the meta device.
        path: the name of its list of layers.
        returns: the length of the tuple that a layer returns; 0 for a tensor.
        device: where it computes.
    """

    def __init__(self, model: Any, path: str, returns: int, device: str) -> None:
        compute_buffers(model, device)
        self.model = model
        self._returns = returns
        self._cache_argument = cache_argument(model)
        self.in_fp32: tuple[str, ...] = tuple(model._keep_in_fp32_modules_strict or ())
        """Patterns of the names of the tensors that the model reads in fp32, whatever its type is."""
        listed = model.get_submodule(path)
        self.layers: list[nn.Module] = list(listed)
        """The real ones, on the meta device."""
        for number, layer in enumerate(self.layers):
            listed._modules[str(number)] = _Placeholder(layer, number, self._call_layer)
        for module in model.modules():
            for held in (module._parameters, module._buffers):
                empty = {name: one for name, one in held.items() if one is not None and one.is_meta}
                held.update({name: zeros_without_memory(one, device) for name, one in empty.items()})
        self._embedding = model.get_input_embeddings()
        self._head = model.get_output_embeddings()
        if not isinstance(self._embedding, nn.Embedding) or not isinstance(self._head, nn.Linear):
            raise UnfitModelError("it does not have one table of token embeddings and one linear head")
        self._embedding.padding_idx = None
        vars(self._embedding)["forward"] = self._embed
        self._look_up: Callable[[Tensor], Tensor] | None = None
        self._compute: Callable[[LayerCall], Tensor] | None = None

    def run(
        self,
        ids_BT: Tensor,
        compute: Callable[[LayerCall], Tensor],
        *,
        look_up: Callable[[Tensor], Tensor] | None = None,
        head: Callable[[Tensor], Tensor] = end_pass,
        cache: Any = None,
        positions_BT: Tensor | None = None,
        visible_BS: Tensor | None = None,
    ) -> Tensor:
        """Return what is given to `end_pass`, which is by default the head's input, or else the logits.

        `compute` returns the output of each layer, and `look_up` the vectors of token ids; without it they are zero.
        `visible_BS` is false for the padding among the cached and the new tokens.
        """
        self._compute = compute
        self._look_up = look_up
        vars(self._head)["forward"] = head
        given = {} if self._cache_argument is None else {self._cache_argument: cache}
        if positions_BT is not None:
            given["position_ids"] = positions_BT
        if visible_BS is not None:
            given["attention_mask"] = visible_BS
        try:
            result: Tensor = self.model(input_ids=ids_BT, use_cache=cache is not None, **given).logits
        except PassEnded as ended:
            result = ended.args[0]
        finally:
            self._compute = self._look_up = None  # they hold the stage's input
        return result

    def _call_layer(self, call: LayerCall) -> Any:
        assert self._compute is not None
        y = self._compute(call)
        return (y, *[None] * (self._returns - 1)) if self._returns else y

    def _embed(self, ids_BT: Tensor) -> Any:
        """Let the model's embedding read a table of just these tokens' vectors, since it may scale them."""
        embedding = self._embedding
        table = self._embedding.weight
        if self._look_up is None:
            return table.new_zeros(*ids_BT.shape, table.shape[1])
        embedding._parameters["weight"] = self._look_up(ids_BT).flatten(0, -2)
        try:
            rows_BT = torch.arange(ids_BT.numel(), device=ids_BT.device).view(ids_BT.shape)
            return type(embedding).forward(embedding, rows_BT)
        finally:
            embedding._parameters["weight"] = table
