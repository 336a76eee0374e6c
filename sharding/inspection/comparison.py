"""Compares the stages of a tiny copy with transformers' whole model, so that no run is wrong without saying so.

Only one tensor travels between stages, and not every model of transformers works that way. So `inspection.py` has a
*tiny copy* (a narrow model with random weights) computed both whole and in stages. `Comparison.behaviour` refuses the
model if logits or gradients differ, and finds out what else the stages can do, such as caching and packing.

The copy is cut after every layer. So the result holds for each layout, also for one that a run takes at a resume.

Legend: B batch, T tokens.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import partial
from itertools import accumulate, product
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call
from torch.utils._pytree import tree_leaves

from sharding.architecture import BALANCING_BIASES, Architecture, Role
from sharding.config import ModelConfig
from sharding.generic.balance import can_balance
from sharding.generic.cache import StageCache, has_only_attention
from sharding.generic.generic_stage import GenericStage, positions_after
from sharding.generic.initialization import Initializer
from sharding.inspection.description import Inspected
from sharding.inspection.tensors import saved_tensors
from sharding.inspection.tiny_copy import TinyCopy, first_line
from sharding.length_switch import length_switch
from sharding.model.interface import PassContext
from sharding.model.stage import build_stage
from sharding.model.tolerance import TOLERANCE, is_near
from sharding.parallel.weight_gradients import WeightGradients
from sharding.plan.partition import partition
from sharding.pretrained.transformers_version import UnfitModelError
from sharding.pretrained.weights import held_value

TOKENS = 9
PROMPT = 5


class Comparison:
    """The tiny copy as a whole, and as a chain of single layers."""

    def __init__(self, copy: TinyCopy) -> None:
        self._whole = copy.model
        files = saved_tensors(copy.model)
        inspected = Inspected(copy.config, files, copy.returns)
        self._architecture = replace(inspected.architecture, can_roll_back=has_only_attention(copy.model.config))
        model = ModelConfig(**inspected.sizes(), architecture=self._architecture.text())
        self._switch = length_switch(copy.config)
        self._longest = model.max_positions
        self.has_router = self._architecture.has_router
        cuts = [1, model.num_layers - 2, 1] if model.num_layers > 2 else [1] * model.num_layers
        self._stages: list[GenericStage] = []
        for spec in partition(model, len(cuts), cuts):
            stage = build_stage(model, spec, 0, values=lambda name, _: value_in(files, self._architecture, name))
            assert isinstance(stage, GenericStage)
            self._stages.append(stage)
        self._chain = [(stage, range(int(layer), int(layer) + 1)) for stage in self._stages for layer in stage.layers]
        self._generator = torch.Generator().manual_seed(0)
        self._ids_BT = torch.randint(min(64, model.vocab_size), (2, TOKENS), generator=self._generator)

    def behaviour(self) -> dict[str, Any]:
        """Return the fields of `Architecture` that say what the stages can do. Raises UnfitModelError."""
        ids_BT = self._ids_BT
        theirs = _counted_inputs(self._whole.get_submodule(self._architecture.layers_path))
        ours = _counted_inputs(layer for stage in self._stages for layer in stage.layers.values())
        with torch.enable_grad(), theirs as in_whole, ours as in_stages:
            wanted = self._whole(input_ids=ids_BT, use_cache=False).logits
            self._check_training(wanted)
        if in_whole != in_stages:  # such as the tokens that sparse attention has chosen, which only long texts show
            raise UnfitModelError("its layers pass on more than one tensor, and only one travels between stages")
        with torch.no_grad():
            if not _gives(lambda: self._logits(ids_BT[:, :PROMPT]), wanted[:, :PROMPT]):
                raise UnfitModelError("its tokens depend on later ones, so it is no causal language model")
            caching = self._caching(wanted)
            if not _gives(lambda: self._logits(ids_BT), wanted):
                raise UnfitModelError("it keeps something of one text for the next")
            self._check_lengths(wanted)
            layers = [layer for stage in self._stages for layer in stage.layers.values()]
            unreached = self._unreached()
            return caching | {
                "id_layers": self._id_layers(),
                "can_pack": _gives(self._packed, wanted),
                "can_balance": can_balance(layers, lambda: self._logits(ids_BT), ids_BT.numel()),
                "unreached": self._modules_of(unreached),
                "dense_tokens": 0 if self._matter(unreached, wanted) else None,
            }

    def _caching(self, wanted: Tensor) -> dict[str, bool]:
        """Return the fields of `Architecture` for the best way in which the stages can generate."""
        can_roll_back = self._architecture.can_roll_back
        in_pieces = [PROMPT, TOKENS - PROMPT - 1, 1]
        one_by_one = [PROMPT, *[1] * (TOKENS - PROMPT)]
        for sizes, needs_positions in product((in_pieces, one_by_one), (False, True)):
            decoded = partial(self._decoded, sizes, needs_positions=needs_positions)
            rolled_back = partial(self._rolled_back, needs_positions=needs_positions)
            if _gives(decoded, wanted) and (not can_roll_back or _gives(rolled_back, wanted[:, 2:3])):
                return {
                    "has_cache": True,
                    "can_roll_back": can_roll_back,
                    "takes_pieces": sizes is in_pieces,
                    "needs_positions": needs_positions,
                }
        return {"has_cache": False, "can_roll_back": False, "takes_pieces": True, "needs_positions": False}

    def _unreached(self) -> dict[str, nn.Parameter]:
        """Return the parameters of the whole model to which the backward pass has given no gradient."""
        path = self._architecture.layers_path
        ends = {tensor.path for tensor in (*self._architecture.first, *self._architecture.last)}
        return {
            name: parameter
            for name, parameter in self._whole.named_parameters()
            if parameter.requires_grad and parameter.grad is None and not name.endswith(BALANCING_BIASES)
            if name in ends or name.startswith(f"{path}.")
        }

    def _modules_of(self, unreached: Mapping[str, nn.Parameter]) -> tuple[str, ...]:
        """Return the paths of the largest modules that have only such parameters, without the numbers of layers."""
        others = {name for name, _ in self._whole.named_parameters()} - unreached.keys()
        modules = set()
        for name in unreached:
            paths = accumulate(name.split("."), "{}.{}".format)
            largest = next(path for path in paths if not any(other.startswith(f"{path}.") for other in others))
            modules.add(re.sub(rf"^{re.escape(self._architecture.layers_path)}\.\d+\.", "", largest))
        return tuple(sorted(modules))

    def _matter(self, unreached: Mapping[str, nn.Parameter], wanted: Tensor) -> bool:
        """Whether the `unreached` parameters matter, that is, whether other values of them give other logits."""
        if not unreached:
            return False
        others = {
            name: torch.randn(parameter.shape, generator=self._generator) for name, parameter in unreached.items()
        }
        inputs = {"input_ids": self._ids_BT, "use_cache": False}
        return not is_near(functional_call(self._whole, others, (), inputs).logits, wanted)

    def check_initial_values(self) -> None:
        """Raise UnfitModelError unless transformers can initialise each tensor on its own."""
        initializer = Initializer(self._architecture)
        kinds = self._architecture.layers
        repeated = tuple(f"layers.{layer}." for layer, kind in enumerate(kinds) if kinds.index(kind) < layer)
        for name, parameter in (pair for stage in self._stages for pair in stage.named_parameters()):
            if not name.startswith(repeated):
                initializer.value(name, parameter.shape, 0)

    def _packed(self) -> Tensor:
        """Return the logits of both texts in one row, or NaN if the second depends on the first.

        A narrow recurrent layer may pass on less than TOLERANCE, but its gradient is not exactly zero.
        """
        assert self._stages[0].embedding is not None
        vectors: list[Tensor] = []
        context = PassContext(positions=torch.arange(TOKENS).repeat(1, len(self._ids_BT)))
        with torch.enable_grad(), self._stages[0].embedding.register_forward_hook(lambda _, __, y: vectors.append(y)):
            logits = self._logits(self._ids_BT.view(1, -1), context=context).view(*self._ids_BT.shape, -1)
            (gradient_1TD,) = torch.autograd.grad(logits[1].square().sum(), vectors)
        return logits.detach() * (torch.nan if gradient_1TD[0, :TOKENS].any() else 1)

    def _check_lengths(self, wanted: Tensor) -> None:
        """Raise UnfitModelError if the positions depend on a text's length in a way that the stages do not follow.

        The last token gets a far position, which stands for a long text.
        """

        def reaching(length: int) -> tuple[Tensor, Tensor | None]:
            positions_BT = torch.tensor([*range(TOKENS - 1), max(length, TOKENS) - 1]).repeat(len(self._ids_BT), 1)
            try:
                return positions_BT, self._whole(
                    input_ids=self._ids_BT, position_ids=positions_BT, use_cache=False
                ).logits
            except Exception:  # not every model takes positions
                return positions_BT, None

        _, within = reaching(self._switch.length if self._switch else self._longest)
        if within is not None and not is_near(within[:, :-1], wanted[:, :-1]):
            raise UnfitModelError("its positions change with the length of a text in a way that Tessera does not know")
        if self._switch is not None:
            positions_BT, beyond = reaching(2 * self._switch.length)
            context = PassContext(positions=positions_BT)
            if beyond is not None and not _gives(lambda: self._logits(self._ids_BT, context=context), beyond):
                raise UnfitModelError(f"beyond {self._switch.length:,} tokens, its stages give other logits")

    def _logits(self, ids_BT: Tensor, caches: Sequence[StageCache] = (), context: PassContext | None = None) -> Tensor:
        """Return the logits of the chain, which computes one layer at a time as if each were a stage."""
        x = ids_BT
        context = replace(context or PassContext(), ids=ids_BT)
        for stage, layers in self._chain:
            x = stage.through(layers, x, caches[layers.start] if caches else None, context)
        return self._head(x)

    def _head(self, x: Tensor) -> Tensor:
        assert self._stages[-1].head is not None
        logits: Tensor = self._stages[-1].head(x)
        return logits

    def _check_training(self, wanted: Tensor) -> None:
        """Compare logits and gradients. The stages get the gradients of their linear layers as the engine does."""
        gradients: dict[str, Tensor] = {}

        def add(name: str, gradient: Tensor) -> None:
            gradients[name] = gradients.get(name, 0) + gradient

        recorders = [WeightGradients(stage, add, at_once=True) for stage in self._stages]
        try:
            logits = self._logits(self._ids_BT)
        except Exception as error:
            reason = f"its layers fail when they are on different stages ({first_line(error)})"
            raise UnfitModelError(f"{reason}, as layers do that share keys and values") from error
        if not is_near(logits, wanted):
            raise UnfitModelError("its layers pass on more than one tensor: cut into stages, it gives other logits")
        direction = torch.randn(wanted.shape, generator=self._generator)
        with ExitStack() as stack:
            for recorder in recorders:
                stack.enter_context(recorder.recording((0, 0)))
            torch.autograd.backward(((logits + wanted) * direction).sum())
        for stage, recorder in zip(self._stages, recorders, strict=True):
            others = ((name, param.grad) for name, param in stage.named_parameters() if name not in recorder)
            gradients |= {name: gradient for name, gradient in others if gradient is not None}
        expected = dict(self._whole_gradients())
        floor = 1e-3 * max(
            float(gradient.abs().max()) for gradient in expected.values()
        )  # some are zero but for rounding
        for name, gradient in expected.items():
            if not is_near(gradients.get(name, 0 * gradient), gradient, 10 * TOLERANCE, floor):
                raise UnfitModelError(f"cut into stages, it gives another gradient of {name}")

    def _whole_gradients(self) -> Iterator[tuple[str, Tensor]]:
        own = {name: parameter.grad for name, parameter in self._whole.named_parameters() if parameter.grad is not None}
        files = saved_tensors(self._whole, own)
        for name, _ in (pair for stage in self._stages for pair in stage.named_parameters()):
            tensor, place = self._architecture.find(name)
            if tensor.role not in (Role.ROUTER, Role.BUFFER) and place.name in files:
                yield name, value_in(files, self._architecture, name)

    def _caches(self) -> list[StageCache]:
        return [stage.new_cache(layers) for stage, layers in self._chain]

    def _continued(self, ids_BT: Tensor, caches: Sequence[StageCache], needs_positions: bool) -> Tensor:
        positions_BT = positions_after(caches[0].tokens, ids_BT) if needs_positions else None
        return self._logits(ids_BT, caches, PassContext(positions=positions_BT))

    def _decoded(self, sizes: list[int], *, needs_positions: bool) -> Tensor:
        """Return the logits of the texts when they pass through the caches in pieces of these sizes."""
        caches = self._caches()
        pieces = torch.split(self._ids_BT, sizes, 1)
        return torch.cat([self._continued(piece, caches, needs_positions) for piece in pieces], 1)

    def _rolled_back(self, *, needs_positions: bool) -> Tensor:
        """Return the third token's logits after the caches were filled, and then cut back to two tokens."""
        caches = self._caches()
        self._continued(self._ids_BT, caches, needs_positions)
        for cache in caches:
            cache.crop(2)
        return self._continued(self._ids_BT[:, 2:3], caches, needs_positions)

    def _id_layers(self) -> int:
        """Return the number of layers up to the last one that computes something else without the token ids."""
        x = self._ids_BT
        count = 0
        for stage, layers in self._chain:
            without = stage.through(layers, x)
            x = stage.through(layers, x, None, PassContext(ids=self._ids_BT))
            if not torch.equal(without, x):
                count = layers.stop
        return count


@contextmanager
def _counted_inputs(layers: Iterable[nn.Module]) -> Iterator[list[int]]:
    """Count the tensors that each call of these layers gets meanwhile."""
    counts: list[int] = []

    def count(_: nn.Module, *given: Any) -> None:
        counts.append(sum(isinstance(tensor, Tensor) for tensor in tree_leaves(given)))

    with ExitStack() as stack:
        for layer in layers:
            stack.enter_context(layer.register_forward_pre_hook(count, with_kwargs=True))
        yield counts


def value_in(files: Mapping[str, Tensor], architecture: Architecture, name: str) -> Tensor:
    """Return the value of a stage's parameter, given the tensors that the model's files would have."""
    place = architecture.find(name)[1]
    return held_value(files[place.name] if place.expert is None else files[place.name][place.expert], place)


def _gives(compute: Callable[[], Tensor], wanted: Tensor) -> bool:
    """Whether `compute` returns values near `wanted` without raising."""
    try:
        return is_near(compute(), wanted)
    except Exception:  # a model that cannot do something fails in its own way
        return False
