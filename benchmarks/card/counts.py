"""Counts what one microbatch of `open_3b.yaml` asks of a card, with the real engine on meta tensors.

Meta tensors have shapes but no values. DeepSpeed is left out, since it takes no part in a pass without ZeRO 3. An
operator moves the bytes of its operands and results, each once. Three things are counted as CUDA runs them:

- Attention is the flash kernel, whose work is neither a product nor other traffic.
- `torch.rms_norm` would be decomposed here. It is one kernel forward, and two backward, which both read the input and
  the output's gradient.
- A wait is each call that blocks the host, also if the card is idle by then.

Adding a weight's gradient to its sum counts as a kernel of its own, although NVIDIA's GPUs do it in the product's.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from typing import Any
from unittest.mock import MagicMock, patch

import numpy as np
import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves, tree_map_only

from orchestrator.config.run_config import RunConfig
from sharding import accelerators
from sharding.codecs.base import Array
from sharding.devices import Device, DeviceProperties
from sharding.engine import engine as engines
from sharding.engine import placement, stage_updates
from sharding.engine.named_state import NamedState
from sharding.engine.spec import EngineSpec
from sharding.model import kernels
from sharding.parallel.local_ranks import LocalRanks
from sharding.plan.memory import GPU_CONTEXT
from sharding.plan.partition import StageSpec
from sharding.sections import Sections

DOCUMENTS = (310, 1250, 180, 720, 540, 96, 1000)
"""The tokens of each document in a row of web text."""
LATE_STEP = 3001
"""Like most steps, it collects no sums for the codec."""
PRODUCTS = ("mm", "addmm", "addmm_", "bmm", "baddbmm")


@dataclass
class Work:
    """What a card has done."""

    kernels: int = 0
    flops: Counter[str] = field(default_factory=Counter)
    """By `products` of the model, `attention`, and `fp32` products, which are the codec's."""
    other_bytes: int = 0
    """What all other kernels read and write."""
    copied_bytes: int = 0
    waits: int = 0


def labels_of(documents: Sequence[int]) -> Array:
    """Return the labels of a row with documents of these lengths, if the separator is 0."""
    labels_BT = np.ones((1, sum(documents)), np.int32)
    labels_BT[0, np.cumsum(documents)[:-1] - 1] = 0
    return labels_BT


def _bytes(tensor: Tensor) -> int:
    """A broadcast operand is read once."""
    return tensor.element_size() * math.prod(n for n, step in zip(tensor.shape, tensor.stride(), strict=True) if step)


def _tensors(values: Any) -> list[Tensor]:
    return [value for value in tree_leaves(values) if isinstance(value, Tensor)]


class _Counter(TorchDispatchMode):
    """Adds each operator on meta tensors to `work`."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.work = Work()
        self._results: dict[Any, Any] = {}

    def launch(self, *moved: Tensor) -> None:
        """Count a kernel that is no product."""
        self.work.kernels += 1
        self.work.other_bytes += sum(map(_bytes, moved))

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = func._opname
        kwargs = kwargs or {}
        if func.is_view or torch.Tag.inplace_view in func.tags or name == "_unsafe_view" or "empty" in name:
            return func(*args, **kwargs)
        given = _tensors(args)
        if name == "_local_scalar_dense" and args[0].is_meta:
            self.work.waits += 1
            return 1
        if name == "_to_copy" and kwargs.get("device", args[0].device) != args[0].device:
            self.work.copied_bytes += args[0].nbytes
            self.work.waits += not kwargs.get("non_blocking")
            return torch.zeros(args[0].shape, dtype=kwargs.get("dtype", args[0].dtype), device=kwargs["device"])
        on_card = any(tensor.is_meta for tensor in given)
        result = self._shaped(func, args, kwargs) if on_card else func(*args, **kwargs)
        made = _tensors(result)
        if any(tensor.is_meta for tensor in made):
            self._count(name, given, made)
        return result

    def _shaped(self, func: Any, args: Any, kwargs: Any) -> Any:
        """Meta kernels are slow, and all blocks are alike. So each call is worked out once."""
        if func._schema.is_mutable:
            return kwargs.get("out", args[0])
        key = func, repr(tree_map_only(Tensor, lambda x: (x.shape, x.stride(), x.dtype), (args, kwargs)))
        if key not in self._results:
            self._results[key] = func(*args, **kwargs)
        return tree_map_only(Tensor, lambda x: x.new_empty_strided(x.shape, x.stride()), self._results[key])

    def _count(self, name: str, given: list[Tensor], made: list[Tensor]) -> None:
        if name in PRODUCTS:
            self.launch()
            kind = "products" if given[-1].element_size() == 2 else "fp32"
            self.work.flops[kind] += 2 * given[-2].numel() * given[-1].shape[-1]
        elif "flash_attention" in name:  # two products forward and five backward, over the causal half
            self.launch()
            self.work.flops["attention"] += (5 if "backward" in name else 2) * given[0].numel() * given[0].shape[2]
        elif name in ("index", "index_select", "gather"):  # they read only what they return
            self.launch(*given[1:], *made, *made)
        elif name in ("scatter_add_", "index_add_", "index_copy_"):
            self.launch(*given[1:], given[-1])
        elif name.startswith("new_") or name.endswith("_like") or name in ("copy_", "zero_"):
            self.launch(*given[1:], *made)
        else:
            self.launch(*given, *made)


class _FusedNorm(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, counter: _Counter) -> Tensor:
        y = torch.empty_like(x)
        scale = x.new_empty(x.shape[:-1], dtype=torch.float32)
        counter.launch(x, weight, y, scale)
        ctx.save_for_backward(x, weight, scale)
        ctx.counter = counter
        return y

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor, Tensor, None]:
        x, weight, scale = ctx.saved_tensors
        g = gradients[0].contiguous()
        ctx.counter.launch(g, x, weight, scale, x)
        ctx.counter.launch(g, x, scale, weight)
        return torch.empty_like(x), torch.empty_like(weight), None


class _MetaCard(accelerators.Accelerator):
    """Answers as one of NVIDIA's cards on which nothing else runs."""

    has_streams = True
    casts_in_kernels = accelerators.NVIDIA.casts_in_kernels
    fuses_norm = accelerators.NVIDIA.fuses_norm

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes

    def properties(self, index: int | None = None) -> DeviceProperties:
        return DeviceProperties("card", self._memory_bytes, has_bf16=True)

    def memory(self, index: int | None = None) -> tuple[int, int]:
        return self._memory_bytes - GPU_CONTEXT, self._memory_bytes


@contextmanager
def _meta_card(memory_bytes: int, counter: _Counter) -> Iterator[None]:
    flash = torch.ops.aten._scaled_dot_product_flash_attention
    replaced: list[tuple[Any, str, Any]] = [
        (engines, "NEW_COMMON_STATE", MagicMock()),
        (engines, "ParameterHash", MagicMock()),
        (stage_updates, "free_spare_buffers", MagicMock()),
        (placement, "join_group", MagicMock()),
        (placement, "choose_device", lambda _: "meta"),
        (placement, "prepare_device", lambda *_: Device("card", "bf16")),
        (placement, "form_groups", lambda *_, **__: LocalRanks()),
        (NamedState, "load_parameters", MagicMock()),
        (accelerators, "CPU", _MetaCard(memory_bytes)),
        (kernels, "scaled_dot_product_attention", lambda q, k, v, **_: flash(q, k, v, is_causal=True)[0]),
        (torch, "rms_norm", lambda x, shape, weight, eps: _FusedNorm.apply(x, weight, counter)),
        (torch.UntypedStorage, "data_ptr", lambda storage: storage._cdata),  # all meta tensors have the address 0
        (Tensor, "tolist", lambda tensor: tensor.cpu().numpy().tolist()),
    ]
    with ExitStack() as stack:
        for owner, name, value in replaced:
            stack.enter_context(patch.object(owner, name, value))
        yield


def microbatch_work(config: RunConfig, stage: StageSpec, card_bytes: int, documents: Sequence[int] = DOCUMENTS) -> Work:
    """Return the work of both passes of one row, with checks and guards on, and nothing else in flight."""
    counter = _Counter()
    labels_BT = labels_of(documents)
    with _meta_card(card_bytes, counter):
        engine = engines.StageEngine(EngineSpec(**Sections.taken_from(config), stage=stage))
        engine.checks.measures = True
        engine.guard.is_on = True
        codecs = engine._codecs
        x_BTD = torch.empty(*labels_BT.shape, config.model.hidden_size, device="meta")
        with counter:
            given = labels_BT if stage.embedding else codecs.before.forward.encode(x_BTD, codecs.known(labels_BT))
            gradient = codecs.after.backward.encode(x_BTD, codecs.known(labels_BT))
            for index in range(2):  # the first microbatch makes tables, and overwrites the sums of the gradients
                counter.work = Work()
                if stage.head:
                    engine.loss((LATE_STEP, index), given, labels_BT, 1.0)
                else:
                    engine.forward((LATE_STEP, index), given, True, labels_BT)
                    engine.backward((LATE_STEP, index), gradient)
    return counter.work
