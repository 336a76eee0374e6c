"""Defines the points at which an injected fault can falsify a shard's results, to test that the run detects it.

`Shard` always calls a `WrongWork`. The base class changes nothing, and the fault `lie` replaces it with an
extension's.
"""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from actors.interface.fault_schedule import Lie
from actors.shards.recompute import Array, TwinEngine
from sharding.extensions import Hook


class WrongWork:
    """The honest default. An extension's subclass replaces it once a fault `lie` has struck."""

    def with_lie(self, engine: TwinEngine, lie: Lie) -> WrongWork:
        """Return what also does this wrong work from now on. Raises MissingExtensionError."""
        return _INJECTED_WORK.require("The fault lie")().with_lie(engine, lie)

    def during_pass(self, *, has_stepped: bool) -> AbstractContextManager[None]:
        """Return the context of a pass. `has_stepped`: whether the shard has taken an inner step in this round."""
        return nullcontext()

    def reported_loss(self, loss: float) -> float:
        """Return what the last stage says that a microbatch's loss is."""
        return loss

    @property
    def changes_exports(self) -> bool:
        """Whether `exported` may change the host's copy of a part, so that the device's copy must not be used."""
        return False

    @property
    def gradient_factor(self) -> float:
        """By how much this replica's part of the average is too large."""
        return 1.0

    def exported(self, part: Array) -> None:
        """Change this replica's part of the average in place."""


_INJECTED_WORK: Hook[type[WrongWork]] = Hook("actors", "fault_hooks", "InjectedWork")
