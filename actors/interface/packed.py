"""Values that Ray carries to an actor as bytes, so that the actor chooses when to import what they need."""

from __future__ import annotations

from dataclasses import dataclass, field

from ray import cloudpickle


@dataclass(frozen=True)
class Packed[Value]:
    """A pickled value. Only the driver makes one, and only Ray carries it: it is never part of a message."""

    data: bytes = field(repr=False)

    @staticmethod
    def of[Given](value: Given) -> Packed[Given]:
        """Pack a value as Ray would."""
        return Packed(cloudpickle.dumps(value))

    def unpack(self) -> Value:
        """Return a copy of the value. That imports the modules of its classes."""
        value: Value = cloudpickle.loads(self.data)
        return value
