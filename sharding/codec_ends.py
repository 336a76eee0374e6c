"""The description of a custom codec's `sender` and `receiver`, which `model.codec_ends` has as JSON. No torch.

The sender encodes a stage's output, and the receiver decodes the next stage's input.
They learn by the model's gradient, and the model cannot compute without them. So they are layers of its stages, and
averages, optimizers, checkpoints and hashes treat their parameters like all others.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from functools import lru_cache
from typing import Annotated, Any

from annotated_types import Interval
from pydantic import TypeAdapter, ValidationError

Size = Annotated[int, Interval(ge=1, le=10**12)]


@dataclass(frozen=True)
class CodecEnds:
    """The two modules at each boundary of a run."""

    codec: str
    source_hash: str
    options: dict[str, Any]
    width: Annotated[int, Interval(ge=1, le=1_000_000)]
    """The channels that the sender returns and the receiver takes."""
    layers: tuple[int, ...]
    """The layer before each boundary."""
    sender: tuple[Size, ...]
    """The number of values of each of the sender's parameters."""
    receiver: tuple[Size, ...]

    def as_text(self) -> str:
        """Return what `parse_codec_ends` reads."""
        return json.dumps(asdict(self), sort_keys=True)

    def sizes(self, *, is_first: bool, is_last: bool) -> tuple[int, ...]:
        """Return the sizes of the parameters that a stage holds, in its order. The whole model holds all."""
        if is_first and is_last:
            return (self.sender + self.receiver) * len(self.layers)
        return (() if is_first else self.receiver) + (() if is_last else self.sender)


@lru_cache(maxsize=16)
def parse_codec_ends(text: str) -> CodecEnds:
    """Return the description in a config. Raises ValueError if it is damaged."""
    try:
        return TypeAdapter(CodecEnds).validate_json(text)
    except ValidationError:
        raise ValueError("model.codec_ends is malformed. Leave it out: the launcher sets it.") from None
