"""Fault injection: a shard that does wrong work, while its participant keeps the protocol and signs the results."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import numpy as np

from actors.interface.fault_schedule import LATER_CHEATS, Lie
from actors.shards.recompute import Array, TwinEngine

FACTOR = 100


class Cheater:
    """One of `fault_schedule.WRONG_WORK`, from now on. All ranks of a participant do the same.

    Args:
        engine: of the shard.
        lie: what it does.
    """

    def __init__(self, engine: TwinEngine, lie: Lie) -> None:
        self._engine = engine
        self._lie = LATER_CHEATS.get(lie, lie)
        self._evades_twins = lie in LATER_CHEATS
        self._is_in_later_pass = False
        self._noise = np.random.default_rng(0)
        self._first: dict[bool, Array] = {}
        """Whether it is a gradient -> the answer that is replayed."""
        self._stale = engine.copy_weights() if lie is Lie.STALE else None
        engine.distort = self._distort

    @contextmanager
    def during_pass(self, *, has_stepped: bool = False) -> Iterator[None]:
        """Give a pass the stale weights. Updates and hashes have the right ones, so that the hash shows nothing.

        has_stepped: whether the shard has taken an inner step in this round.
        """
        self._is_in_later_pass = has_stepped
        with nullcontext() if self._stale is None else self._engine.using_weights(self._stale):
            yield
        self._is_in_later_pass = False

    def _distort(self, values: Array, is_gradient: bool) -> Array:
        if self._evades_twins and not self._is_in_later_pass:
            return values
        match self._lie:
            case Lie.ZEROS:
                return np.zeros_like(values)
            case Lie.NOISE:  # of the right size
                return self._noise.standard_normal(values.shape, np.float32) * math.sqrt(np.square(values).mean())
            case Lie.FLIP:
                return -values
            case Lie.REPLAY:
                return self._first.setdefault(is_gradient, values.copy())
        return values

    @property
    def gradient_factor(self) -> float:
        """By how much this replica's part of the average is too large."""
        return FACTOR if self._lie is Lie.HUNDREDFOLD else 1.0

    def exported(self, part: Array) -> None:
        """Change this replica's part of the average in place."""
        if self.gradient_factor != 1:
            part *= self.gradient_factor


class Glitch:
    """`Lie.NAN`: one value of the next activation, gradient or loss is NaN, as on a flaky card."""

    def __init__(self, engine: TwinEngine) -> None:
        self._engine = engine
        self.is_due = True

    def strikes(self) -> bool:
        """Return whether the glitch is due, which it then is no more."""
        was_due = self.is_due
        self.is_due = False
        return was_due

    @contextmanager
    def during_pass(self) -> Iterator[None]:
        """Spoil what leaves the stage in this pass, if the glitch is due."""
        if not self.is_due:
            yield
            return
        before = self._engine.distort
        self._engine.distort = self._distort
        try:
            yield
        finally:
            self._engine.distort = before

    def _distort(self, values: Array, is_gradient: bool) -> Array:
        self.is_due = False
        spoilt = values.copy()
        spoilt.flat[-1] = np.nan
        return spoilt
