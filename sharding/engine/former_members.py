"""Members that `StageEngine` had in release 0.4.0, and that its parts have now. They work with a warning."""

from __future__ import annotations

import warnings
from functools import wraps
from typing import Any

from sharding.engine.calibration_step import CalibrationStep
from sharding.engine.checks import StageChecks


class _Moved:
    def __init__(self, part: str = "checks", kind: type = StageChecks) -> None:
        self._part = part
        self._kind = kind

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, engine: object, owner: type) -> Any:
        if engine is not None:
            return getattr(self._part_of(engine), self._name)
        if (method := getattr(self._kind, self._name, None)) is None:
            return self
        return wraps(method)(lambda one, *given, **named: method(self._part_of(one), *given, **named))

    def __set__(self, engine: object, value: object) -> None:
        setattr(self._part_of(engine), self._name, value)

    def _part_of(self, engine: object) -> Any:
        message = f"StageEngine.{self._name} is now StageEngine.{self._part}.{self._name}."
        warnings.warn(message, FutureWarning, stacklevel=3)
        return getattr(engine, self._part)


class FormerMembers:
    """A base class of `StageEngine`."""

    export_calibration = _Moved("calibration", CalibrationStep)
    recompute = _Moved()
    values_of = _Moved()
    copy_weights = _Moved()
    using_weights = _Moved()
    measures = _Moved()
    received_size = _Moved()
    received_turn = _Moved()
    distort = _Moved()
