"""Run events that say where something has gone wrong: tracebacks, stacks, and the origin of a NaN.

A user's *part* is custom code that the config names, such as a block or a loss.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

from actors.run_events.base import RunEvent, Severity, event


@dataclass(frozen=True)
class Traced:
    """The base of an event whose sentence is followed by a traceback in the log and in the report."""

    traceback: str

    def without_traceback(self) -> Self:
        """Return the event with a note in place of its traceback."""
        return replace(self, traceback="(Left out after too many others.)")


@event("error", Severity.ERROR)
class PartRaised(Traced, RunEvent):
    """A user's part has raised an exception. All members that the run trusts report it."""

    place: str
    """The step and the microbatch."""
    exception: str
    """`PartFailure.summary`."""
    member: str
    template = "{place}: {exception}, at {member}"


@event("error", Severity.ERROR)
class WorkerRaised(Traced, RunEvent):
    """A process of a participant has raised an exception, and not in a user's part."""

    name: str
    exception: str
    template = "{name} has had an error: {exception}"


@event("stacks", Severity.WARNING)
class StacksRecorded(Traced, RunEvent):
    """Shards do not answer, and have written down what each of their threads does."""

    participant: str
    template = "the shards of {participant} do not answer; this is where they are"


@event("not-finite", Severity.WARNING)
class NotFiniteTraced(RunEvent):
    """A member has repeated a microbatch, and found where a value is first not finite."""

    participant: str
    step: int
    microbatch: int
    is_training: bool
    origin: str
    """Such as `layer 3`."""
    samples: tuple[int, ...]
    """Their numbers in the run's sequence of samples, or in that of the held-out ones. All numbers count from 0."""
    places: tuple[str, ...]
    """Their files and rows, where those are known."""

    @property
    def sentence(self) -> str:
        name = microbatch_name(self.step, self.microbatch, is_training=self.is_training)
        places = f" ({'; '.join(self.places)})" if self.places else ""
        return f"{name}: a value is first not finite in {self.origin}, for {sample_numbers(self.samples)}{places}"


def microbatch_name(step: int, index: int, *, is_training: bool) -> str:
    """Name a microbatch for the user. The numbers count from 1, as in a step's line and in `tessera data`."""
    when = f"step {step + 1}" if is_training else f"the validation after step {step}"
    return f"{when}, microbatch {index + 1}"


def sample_numbers(numbers: Sequence[int]) -> str:
    """Name samples for the user, counted from 1: `sample 3`, `samples 3, 7` or `samples 3 to 9`."""
    if len(numbers) > 2 and numbers[-1] - numbers[0] == len(numbers) - 1:
        return f"samples {numbers[0] + 1} to {numbers[-1] + 1}"
    noun = "sample" if len(numbers) == 1 else "samples"
    return f"{noun} {', '.join(str(number + 1) for number in numbers)}"


def traceback_behind(failure: str, events: Sequence[Mapping[str, Any]]) -> str:
    """Return the traceback of the exception that a run's failure names, given the report's events; empty without."""
    for reported in reversed(events):
        data = reported.get("data") or {}
        if reported["kind"] == PartRaised.kind and data.get("exception") and data["exception"] in failure:
            return str(data["traceback"])
    return ""
