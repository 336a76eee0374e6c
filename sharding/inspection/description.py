"""Describes a model by watching one pass of it, in which its layers do nothing and its weights have no memory.

To cut any model of transformers into stages, Tessera needs its `Architecture`: the tensors that are used before the
first layer and after the last one (the *ends*), the *kinds* of layers (those with the same tensors), and what the model
does to its logits. `Inspected` finds that without knowing the model's family. It runs the model's own code in a
`Shell`, which intercepts the layers, the embedding and the head.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from sharding.architecture import Architecture, LayerKind, Role, TensorSpec
from sharding.generic.conversion import convert_layer
from sharding.generic.library import balance_switch, empty_model, layers_path, plain_config
from sharding.generic.shell import LayerCall, Shell
from sharding.inspection.tensors import FileNames, layer_tensors, saved_tensors
from sharding.inspection.tiny_copy import stated_length
from sharding.pretrained.transformers_version import UnfitModelError

BATCH = 2
TOKENS = 3
SHOWN = {
    "num_heads": "num_attention_heads",
    "num_kv_heads": "num_key_value_heads",
    "intermediate_size": "intermediate_size",
}
"""Reports show these settings. Nothing is computed from them, and they are 1 where a config has no such number."""
USUAL_POSITIONS = 2048
"""The length of a text for a model whose config names none."""
TRIED_LOGITS = (2.0**-20, 2.0**40, 1.0, -8.0, 16.0, 64.0)
"""The outputs of the head that are tried: the first shows the scale, the second the cap, and the others test both."""


class _Watch(TorchFunctionMode):
    """Records, for each of `tensors`, how many layers had been called whenever it was used in a computation."""

    def __init__(self, tensors: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._names = {id(tensor): name for name, tensor in tensors.items()}
        self.calls: list[LayerCall] = []
        self.uses: dict[str, set[int]] = {}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if not isinstance(result, Tensor | tuple) or isinstance(result, torch.Size):
            return result  # asking for a shape or a dtype is no use of the values
        for argument in tree_leaves((args, kwargs)):
            if id(argument) in self._names:
                self.uses.setdefault(self._names[id(argument)], set()).add(len(self.calls))
        return result

    def layer(self, call: LayerCall) -> Tensor:
        self.calls.append(call)
        return call.x


class Inspected:
    """A model without memory, and its description.

    Args:
        config: the content of config.json.
        names: those of the tensors in the model's files. None stands for those that transformers would write.
        returns: see `Architecture.returns`.

    Raises UnfitModelError.
    """

    def __init__(self, config: Mapping[str, Any], names: Collection[str] | None, returns: int) -> None:
        model = empty_model(config)
        self._path = layers_path(model)
        self._files = FileNames(model, names or saved_tensors(model))
        tied = set(model.all_tied_weights_keys.items())
        self._pad = getattr(model.get_input_embeddings(), "padding_idx", None)
        self._shell = Shell(model, self._path, returns, "cpu")
        paths = {module: name for name, module in model.named_modules()}
        self._embedding = paths[model.get_input_embeddings()]
        self._head = paths[model.get_output_embeddings()]
        tables = (f"{self._embedding}.weight", f"{self._head}.weight")
        self.is_tied = bool(tied & {tables, tables[::-1]})
        if shared := sorted(name for name, _ in tied if name.startswith(f"{self._path}.")):
            raise UnfitModelError(f"its layers share weights, such as {shared[0]}")
        self._outside: dict[str, Tensor] = model.state_dict(keep_vars=True)
        watch, logits = self._watched_pass()
        first, last = self._ends(watch.uses)
        kinds, layers = self._kinds()
        unused = set(self._outside) - {tensor.path for tensor in first + last}
        self.architecture = Architecture(
            plain_config(config) | balance_switch(config),
            self._path,
            kinds,
            layers,
            first,
            last,
            _width(watch.calls),
            returns,
            *_logit_rule(logits),
            has_towers=any(name in self._files for name in unused),
        )

    def sizes(self) -> dict[str, Any]:
        """Return the values of `ModelConfig` that any architecture has."""
        text = self._shell.model.config.get_text_config()
        shown = {ours: vars(text).get(text.attribute_map.get(theirs, theirs)) for ours, theirs in SHOWN.items()}
        return {name: value if isinstance(value, int) and value > 0 else 1 for name, value in shown.items()} | {
            "vocab_size": self.architecture.first[0].shape[0],
            "hidden_size": text.hidden_size,
            "num_layers": len(self._shell.layers),
            "max_positions": stated_length(text) or USUAL_POSITIONS,
            "tie_embeddings": self.is_tied,
            "pad_token_id": -1 if self._pad is None else self._pad,
        }

    def _watched_pass(self) -> tuple[_Watch, Tensor]:
        """Run the model with layers that return their input and a head that returns `TRIED_LOGITS`.

        Return what was watched, and the model's logits.
        """
        table = self._outside[f"{self._embedding}.weight"]
        head = self._outside[f"{self._head}.weight"]
        if table.shape != head.shape:
            raise UnfitModelError("its embedding and its head have different shapes")
        for tensor in self._shell.model.parameters():
            tensor.requires_grad_(tensor.is_floating_point())
        tried = torch.tensor(TRIED_LOGITS).view(BATCH, TOKENS, 1).repeat(1, 1, len(head))
        with torch.enable_grad(), _Watch(self._outside) as watch:
            logits = self._shell.run(
                torch.ones(BATCH, TOKENS, dtype=torch.int64),
                watch.layer,
                look_up=lambda ids: torch.ones(*ids.shape, table.shape[1], requires_grad=True).clone(),
                head=lambda x: tried,
            )
        if [call.layer for call in watch.calls] != list(range(len(self._shell.layers))):
            raise UnfitModelError("it does not run each of its layers once, one after the other")
        others = tree_leaves([(call.args, call.kwargs) for call in watch.calls])
        if any(isinstance(tensor, Tensor) and tensor.requires_grad for tensor in others):
            raise UnfitModelError(
                "its layers need a second tensor from the first stage, such as per-layer embeddings, and only one "
                "travels between stages"
            )
        return watch, logits.detach().flatten(0, 1)

    def _ends(self, uses: Mapping[str, set[int]]) -> tuple[tuple[TensorSpec, ...], tuple[TensorSpec, ...]]:
        """Return the tensors of the first stage and of the last, given after how many layers each is used."""
        first = [self._end(f"{self._embedding}.weight", "embedding.weight")]
        last = []
        of_head = {f"{self._head}.{kind}": f"head.{kind}" for kind in ("weight", "bias")}
        for name, places in uses.items():
            if name == first[0].path or name in of_head:
                continue
            flat = name.removeprefix(self._path.rpartition(".")[0] + ".").replace(".", "_")
            if places == {0}:
                first.append(self._end(name, f"embedding.{flat}"))
            elif places == {len(self._shell.layers)}:
                last.append(self._end(name, f"norm.{flat}"))
            else:
                raise UnfitModelError(f"several stages would need its tensor {name}")
        return tuple(first), (*last, *(self._end(*pair) for pair in of_head.items() if pair[0] in self._outside))

    def _end(self, name: str, alias: str) -> TensorSpec:
        """Describe a tensor outside the layers. `alias` is its name in a stage."""
        is_shared = self.is_tied and alias in ("embedding.weight", "head.weight")
        tables = (f"{self._embedding}.weight", f"{self._head}.weight")
        is_left_out = is_shared and name not in self._files and any(table in self._files for table in tables)
        (stored,), *more = [[name]] if is_left_out else self._files.parts(name)
        if more:
            raise UnfitModelError(f"its files have {name} in several parts")
        role = Role.PLAIN if self._outside[name].requires_grad else Role.BUFFER
        return TensorSpec(name, tuple(self._outside[name].shape), stored, role, alias=alias)

    def _kinds(self) -> tuple[tuple[LayerKind, ...], tuple[int, ...]]:
        """Return the distinct kinds of layers, and the index of each layer's kind."""
        of_each_layer = list(self._layers())
        distinct = list(dict.fromkeys(of_each_layer))
        kinds = []
        for kind in distinct:
            converted = convert_layer(self._shell.layers[of_each_layer.index(kind)], kind.tensors)
            ordered = dict.fromkeys(kind.by_name[name][0] for name, _ in converted.named_parameters())
            kinds.append(LayerKind(kind.label, tuple(ordered)))
        return tuple(kinds), tuple(map(distinct.index, of_each_layer))

    def _layers(self) -> Iterator[LayerKind]:
        labels = dict(enumerate(getattr(self._shell.model.config.get_text_config(), "layer_types", None) or ()))
        for number, layer in enumerate(self._shell.layers):
            tensors = tuple(layer_tensors(layer, self._path, number, self._files))
            yield LayerKind(str(labels.get(number, "attention")), tensors)


def _width(calls: list[LayerCall]) -> int:
    shape, *others = {call.x.shape for call in calls}
    if others or shape[:2] != (BATCH, TOKENS):
        raise UnfitModelError("what its layers pass on is not one vector of the same size for each token")
    return shape[2:].numel()


def _logit_rule(logits: Tensor) -> tuple[float, float]:
    """Return the scale and the cap with which a model has made these logits of TRIED_LOGITS."""
    scale = float(f"{float(logits[0, 0]) / TRIED_LOGITS[0]:.7g}")
    largest = float(logits[1, 0])
    cap = largest if largest < scale * TRIED_LOGITS[1] / 2 else 0.0
    scaled = torch.tensor(TRIED_LOGITS)[:, None] * scale
    if scale <= 0 or not torch.allclose(logits.float(), cap * torch.tanh(scaled / cap) if cap else scaled):
        raise UnfitModelError("it does more to its logits than to scale them and to cap them softly")
    return scale, cap
