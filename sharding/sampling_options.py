"""The options with which users say how tokens are chosen. `tessera generate` and the API both take these.

The command line imports this module, so it must stay quick to import.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Annotated, Any, get_type_hints

from annotated_types import Interval

MAX_BIAS = 100


@dataclass(frozen=True)
class Meaning:
    """The help text of an option."""

    text: str


@dataclass(frozen=True)
class SamplingOptions:
    """The names and the defaults are those of the API. `SamplingRule` defines what each one does."""

    temperature: Annotated[float, Interval(ge=0, lt=math.inf), Meaning("0 is greedy")] = 1.0
    top_p: Annotated[float, Interval(ge=0, le=1), Meaning("choose among the likeliest tokens with this share")] = 1.0
    seed: Annotated[int | None, Meaning("repeat a text (default: another one each time)")] = None
    top_k: Annotated[int, Interval(ge=-1, lt=1 << 31), Meaning("choose among this many tokens; 0 is all")] = 0
    min_p: Annotated[float, Interval(ge=0, le=1), Meaning("the least share of the likeliest token's odds")] = 0.0
    frequency_penalty: Annotated[float, Interval(ge=-2, le=2), Meaning("for each time the answer has a token")] = 0.0
    presence_penalty: Annotated[float, Interval(ge=-2, le=2), Meaning("for a token that the answer has")] = 0.0
    repetition_penalty: Annotated[float, Interval(ge=0.01, le=100), Meaning("above 1, tokens repeat less")] = 1.0
    repeat_last_n: Annotated[int, Interval(ge=-1, lt=1 << 31), Meaning("the tokens it looks at; -1 is all")] = -1
    logit_bias: Annotated[Mapping[str, float], Meaning("add this to the logit of a token")] = field(
        default_factory=dict, hash=False
    )


@dataclass(frozen=True)
class LocalOptions(SamplingOptions):
    """The sampling options with the defaults of `tessera generate`. Raises ValueError for a value out of range."""

    temperature: float = 0.7
    top_p: float = 0.9

    def __post_init__(self) -> None:
        if not 0 <= self.temperature < math.inf:
            raise ValueError(f"The temperature is {self.temperature:g}. It must be a number of 0 or more.")
        if not 0 < self.top_p <= 1:
            raise ValueError(f"Top-p is {self.top_p:g}. It must be above 0 and at most 1.")
        for name, notes in declared().items():
            for interval in (note for note in notes if isinstance(note, Interval)):
                least: Any = interval.ge
                most: Any = interval.le or interval.lt
                value = getattr(self, name)
                if not least <= value <= most or value == interval.lt:
                    highest = most - 1 if interval.lt else most
                    raise ValueError(f"{name} is {value:g}. It must be from {least:g} to {highest:,}.")
        if not all(str(token).isdecimal() and abs(bias) <= MAX_BIAS for token, bias in self.logit_bias.items()):
            raise ValueError(f"logit_bias must have token ids, each with a number from -{MAX_BIAS} to {MAX_BIAS}.")


def declared() -> dict[str, tuple[Any, ...]]:
    """Return the range and the meaning of each option, by its name."""
    hints = get_type_hints(SamplingOptions, include_extras=True)
    return {option.name: hints[option.name].__metadata__ for option in fields(SamplingOptions)}
