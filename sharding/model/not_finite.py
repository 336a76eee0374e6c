"""Finds the first place in a stage's pass that has a NaN or an infinite value.

It waits for the device after every layer, so a run uses it only while it repeats work that has had such a value.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from sharding.finite import Origin, Place

_tracer: ContextVar[NotFiniteTracer | None] = ContextVar("not_finite_tracer", default=None)


class NotFiniteTracer:
    """Puts hooks on a stage's modules for one pass.

    Args:
        stage: has `embedding`, `layers` and `head`.
        first_row: the first of the microbatch's rows that this rank computes.
        has_custom_loss: whether the run has one. Otherwise the loss is a part of the head.
    """

    def __init__(self, stage: nn.Module, first_row: int, *, has_custom_loss: bool) -> None:
        self._stage: Any = stage
        self._first_row = first_row
        self._has_custom_loss = has_custom_loss
        self._found: Callable[[Origin], None] | None = None

    @contextmanager
    def during_pass(self, found: Callable[[Origin], None]) -> Iterator[None]:
        """Call `found` for each place with such a value, in the order in which the pass reaches them."""
        self._found = found
        token = _tracer.set(self)
        try:
            with ExitStack() as hooks:
                for module, origin in self._places():
                    hooks.enter_context(module.register_forward_pre_hook(partial(self._before, origin)))
                    hooks.enter_context(module.register_forward_hook(partial(self._after, origin)))
                    in_backward = partial(self._test, replace(origin, is_backward=True), has_rows=False)
                    for parameter in module.parameters():
                        if parameter.requires_grad:
                            hooks.enter_context(parameter.register_hook(in_backward))  # type: ignore[no-untyped-call]
                yield
        finally:
            _tracer.reset(token)
            self._found = None

    def _places(self) -> Iterator[tuple[nn.Module, Origin]]:
        stage = self._stage
        if stage.embedding is not None:
            yield stage.embedding, Origin(Place.EMBEDDING)
        for number, layer in stage.layers.items():
            yield layer, Origin(Place.LAYER, int(number))
        if stage.head is not None:
            has_finite_weights = all(parameter.isfinite().all() for parameter in stage.head.parameters())
            yield stage.head, Origin(Place.LOSS if self._has_custom_loss and has_finite_weights else Place.HEAD)

    def _before(self, origin: Origin, module: nn.Module, inputs: tuple[Any, ...]) -> None:
        if not inputs or not isinstance(x := inputs[0], Tensor):
            return
        if module is self._stage.head:
            self._test(Origin(Place.HEAD), x)  # the last norm has made it
        if x.requires_grad:
            x.register_hook(partial(self._test, replace(origin, is_backward=True)))  # type: ignore[no-untyped-call]

    def _after(self, origin: Origin, module: nn.Module, inputs: tuple[Any, ...], output: Any) -> None:
        self._test(origin, output[0] if isinstance(output, tuple | list) else output)

    def _test(self, origin: Origin, values: Tensor | None, *, has_rows: bool = True) -> None:
        """Report `origin` if the values have a NaN or an infinity, with the rows that do."""
        if self._found is None or values is None or (is_finite := values.detach().isfinite()).all():
            return
        rows: list[int] = []
        if has_rows and values.ndim > 2:
            rows = torch.nonzero(~is_finite.flatten(1).all(1)).flatten().tolist()
        self.report(origin, rows)

    def report(self, origin: Origin, rows: list[int]) -> None:
        """Report a place with a value that is not finite. `rows` count from this rank's first row."""
        if self._found is not None:
            self._found(replace(origin, rows=tuple(self._first_row + row for row in rows)))


def trace_losses(losses_n: Tensor, rows_n: npt.NDArray[Any]) -> None:
    """If the pass is traced, report the rows of those tokens whose custom loss is not finite."""
    tracer = _tracer.get()
    if tracer is not None and (rows := np.unique(rows_n[~losses_n.detach().isfinite().cpu().numpy()]).tolist()):
        tracer.report(Origin(Place.LOSS), rows)
