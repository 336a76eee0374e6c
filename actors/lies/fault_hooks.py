"""Attaches lies to a participant's faults, and wrong work to its shards."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

from actors.faults.hook import Lies
from actors.interface.fault_schedule import Lie
from actors.lies.cheats import Cheater, Glitch
from actors.lies.liar import Liar
from actors.shards.recompute import Array, TwinEngine
from actors.shards.wrong_work import WrongWork


def new_liar() -> Lies:
    """Return what tells the lies of one participant."""
    return Liar()


class InjectedWork(WrongWork):
    """A shard's newest cheat, and a glitch beside it."""

    def __init__(self) -> None:
        self._cheater: Cheater | None = None
        self._glitch: Glitch | None = None

    def with_lie(self, engine: TwinEngine, lie: Lie) -> WrongWork:
        if lie is Lie.NAN:
            self._glitch = Glitch(engine)
        else:
            self._cheater = Cheater(engine, lie)
        return self

    @contextmanager
    def during_pass(self, *, has_stepped: bool) -> Iterator[None]:
        cheating = self._cheater.during_pass(has_stepped=has_stepped) if self._cheater else nullcontext()
        glitching = self._glitch.during_pass() if self._glitch else nullcontext()
        with cheating, glitching:
            yield

    def reported_loss(self, loss: float) -> float:
        return math.nan if self._glitch and self._glitch.strikes() else loss

    @property
    def changes_exports(self) -> bool:
        return self._cheater is not None

    @property
    def gradient_factor(self) -> float:
        return self._cheater.gradient_factor if self._cheater else 1.0

    def exported(self, part: Array) -> None:
        if self._cheater is not None:
            self._cheater.exported(part)
