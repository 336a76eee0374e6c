"""The churn schedule of a simulated run: which participants join and leave, and when. One sentence for each change.

    join at step 5                  one participant joins; the mesh assigns its stage
    join x3 at second 20            three join
    join spare at step 5            one joins that copies a stage's state but only works if others fail
    leave stage-0/1 at step 8       it finishes its work, hands over, and leaves
    remove newcomer-2 at step 9     it is killed permanently, without warning; newcomers are numbered as they join

The driver makes these changes, not the participants: newcomers need a certificate from the run's owner.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

_SYNTAX = re.compile(
    r"(?P<action>join|leave|remove)(?: (?P<participant>[\w./-]+))?? ?(?:x(?P<count>\d{1,9}) )?"
    r"at (?:step (?P<step>\d{1,9})|second (?P<second>\d{1,9}(\.\d{1,9})?))"
)
MAX_JOINS = 64
"""Joins in one sentence."""
SPARE = "spare"


class ChurnAction(StrEnum):
    """What happens."""

    JOIN = "join"
    LEAVE = "leave"
    REMOVE = "remove"


@dataclass(frozen=True)
class ChurnEvent:
    """One change of the mesh."""

    action: ChurnAction
    participant: str
    """The participant's name, stage-N/M or newcomer-N. For a join: `spare` or empty."""
    step: int | None = None
    second: float | None = None
    """The time of the change, counted from the first commit. Either this or `step` is given."""

    def __str__(self) -> str:
        when = f"step {self.step}" if self.step is not None else f"second {self.second:g}"
        return f"{self.action}{' ' + self.participant if self.participant else ''} at {when}"


def parse(text: str) -> list[ChurnEvent]:
    """Return the events that a sentence describes. Raises ValueError with one sentence."""
    match = _SYNTAX.fullmatch(text.strip())
    if match is None:
        raise ValueError(
            f"Cannot parse {text!r}. Write `join x2 at step 5`, `leave NAME at second 20` or `remove NAME at step 9`."
        )
    action = ChurnAction(match["action"])
    participant = match["participant"] or ""
    count = int(match["count"] or 1)
    if action is ChurnAction.JOIN and participant not in ("", SPARE):
        raise ValueError(f"{text!r}: a participant that joins cannot be named. Write `join` or `join spare`.")
    if action is ChurnAction.JOIN and not 1 <= count <= MAX_JOINS:
        raise ValueError(f"{text!r}: between 1 and {MAX_JOINS} participants can join together.")
    if action is not ChurnAction.JOIN and (not participant or match["count"]):
        raise ValueError(f"{text!r}: name one participant, such as `stage-0/1`.")
    if match["step"] is not None:
        event = ChurnEvent(action, participant, step=int(match["step"]))
    else:
        event = ChurnEvent(action, participant, second=float(match["second"]))
    return [event] * count


def parse_schedule(texts: Iterable[str], participants: Sequence[tuple[str, int, int]], steps: int) -> list[ChurnEvent]:
    """Return all events of a run, with participants by name. Raises ValueError for an event that can never happen.

    Args:
        texts: the sentences.
        participants: (name, stage, replica) of the participants that the run begins with.
        steps: of the run.
    """
    events = [event for text in texts for event in parse(text)]
    joins = sum(event.action is ChurnAction.JOIN for event in events)
    names = {name for name, _, _ in participants} | {f"newcomer-{number}" for number in range(1, joins + 1)}
    by_place = {f"stage-{stage}/{replica}": name for name, stage, replica in participants}
    resolved = []
    for event in events:
        name = by_place.get(event.participant, event.participant)
        if event.action is not ChurnAction.JOIN and name not in names:
            raise ValueError(f"{event}: {name} does not exist. Participants: {', '.join(sorted(by_place))}.")
        if event.step is not None and event.step >= steps:
            raise ValueError(f"{event}: the run has only {steps} steps.")
        resolved.append(replace(event, participant=name))
    return resolved
