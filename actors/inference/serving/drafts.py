"""Speculative decoding: decides at stage 0 how many drafts go with a token, and where they come from.

A draft either repeats what followed the same tokens earlier in the text, or comes from a small model. If each draft is
right with the probability a, a trip with k drafts gives 1 + a + ... + a^k tokens. The policy measures a and the time
that drafts add to a trip, and takes the k that gives the most tokens per second. That is often 0.
"""

from __future__ import annotations

import statistics
from array import array
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass

MATCHES = {8: 0.7, 4: 0.4, 2: 0.1}
"""Length of a match in the text -> its acceptance before anything is measured."""

# What is assumed at first: the draft model's acceptance, and the share of a plain trip that one more row costs.
MODEL_ACCEPTANCE = 0.7
ROW_COST = 0.05

# An assumed acceptance counts as this many trials. Each trip multiplies the weight of all earlier trials by MEMORY.
PRIOR_TRIALS = 4.0
MEMORY = 0.95

LEAST_GAIN = 1.1
"""Drafts must promise this speed-up, because the measurements are noisy."""
PLAIN_EVERY = 24
"""After this many trips with drafts, one without them measures the time that they are compared with."""
PROBING_SHARE = 0.015
"""This share of the time goes into trying a draft model that seems useless, since the next text may suit it."""


class Acceptance:
    """Estimates how often a source's draft is right, given that those before it were."""

    def __init__(self, assumed: float) -> None:
        self._right = assumed * PRIOR_TRIALS
        self._trials = PRIOR_TRIALS

    def add(self, drafts: Sequence[int], chosen: Sequence[int]) -> None:
        """Compare drafts with the tokens that were chosen in their place."""
        results = [draft == token for draft, token in zip(drafts, chosen, strict=False)]
        right = [*results, False].index(False)
        self._right = MEMORY * self._right + right
        self._trials = MEMORY * self._trials + min(right + 1, len(results))

    def best(self, most: int, cost: float) -> tuple[float, int]:
        """Return the highest speed-up and its number of drafts, if each costs this share of a plain trip."""
        share = self._right / self._trials
        return max((sum(share**n for n in range(count + 1)) / (1 + count * cost), count) for count in range(most + 1))


@dataclass
class Trip:
    """One token on its way through the stages."""

    began: float
    match: int = 0
    found: tuple[int, ...] = ()
    """What has followed the match. It is compared with the answer even if it is not sent."""
    drafts: tuple[int, ...] = ()
    wanted: int = 0
    """The number of drafts that the model is asked for."""
    is_probe: bool = False
    drafting_s: float = 0.0
    draft_s: float = 0.0


def look_up(ids: array[int], most: int) -> tuple[int, tuple[int, ...]]:
    """Return the length of the longest earlier match of the text's end, and this many tokens that would follow it."""
    text = ids.tobytes()
    size = ids.itemsize
    for length in MATCHES:
        end = len(text) - size
        while (at := text.rfind(text[-length * size :], 0, end)) >= 0:
            if not at % size:
                following = ids[at // size + length : at // size + length + most]
                return length, tuple(following * most)[:most]  # a text that repeats itself goes on doing so
            end = at + length * size - 1
    return 0, ()


class DraftPolicy:
    """The measurements of one replica of stage 0."""

    def __init__(self, *, has_model: bool) -> None:
        self._matches = {length: Acceptance(assumed) for length, assumed in MATCHES.items()}
        self._model = Acceptance(MODEL_ACCEPTANCE) if has_model else None
        self._plain: deque[float] = deque(maxlen=5)
        self._since_plain = 0
        self._row_cost = ROW_COST
        self._draft_s = 0.0
        self._probing_s = 0.0
        self._probes_again = False

    @property
    def plain_s(self) -> float:
        """The time of a trip without drafts, or 0 before the first one."""
        return statistics.median_low(self._plain) if self._plain else 0.0

    def plan(self, now: float, ids: array[int], most: int) -> Trip:
        """Return the trip of the last of these ids, with at most this many drafts."""
        if not (most and (plain_s := self.plain_s)) or self._since_plain >= PLAIN_EVERY:
            return Trip(now)
        trip = Trip(now, *look_up(ids, most))
        gain, count = self._matches[trip.match].best(most, self._row_cost) if trip.match else (1.0, 0)
        model_gain, wanted = self._model.best(most, self._row_cost + self._draft_s / plain_s) if self._model else (1, 0)
        if gain >= max(model_gain, LEAST_GAIN):
            trip.drafts = trip.found[:count]
        elif model_gain >= LEAST_GAIN:
            trip.wanted = wanted if self._draft_s else min(wanted, 2)
        elif self._model is not None and (self._probing_s > 0 or self._probes_again):
            trip.wanted = 1
            trip.is_probe = True
        return trip

    def learn(self, now: float, trip: Trip, chosen: Sequence[int]) -> None:
        """Take the tokens that a trip has given."""
        seconds = now - trip.began - trip.drafting_s
        if trip.match:
            self._matches[trip.match].add(trip.found, chosen)
        if trip.wanted and trip.drafts and self._model is not None:
            self._model.add(trip.drafts, chosen)
        if trip.draft_s:
            self._draft_s += (0.2 if self._draft_s else 1.0) * (trip.draft_s - self._draft_s)
        self._probing_s = min(self._probing_s, 0.0) + PROBING_SHARE * seconds
        if trip.is_probe:  # it goes on while the model still reads the prompt, and while it pays for itself
            cost_s = trip.drafting_s + self._row_cost * self.plain_s * len(trip.drafts)
            has_paid = len(chosen) > 1 and trip.draft_s + self._row_cost * self.plain_s < self.plain_s
            self._probing_s = self._probing_s - cost_s * (not has_paid)
            self._probes_again = has_paid or not trip.drafts
        if trip.drafts and self.plain_s:
            measured = min(1.0, (seconds / self.plain_s - 1) / len(trip.drafts))
            self._row_cost = max(0.01, self._row_cost + 0.15 * (measured - self._row_cost))
            self._since_plain += 1
        else:  # a cost that has stopped all drafts is never measured again, so it is slowly forgotten
            self._plain.append(seconds)
            self._since_plain = 0
            self._row_cost = self._row_cost + 0.01 * (ROW_COST - self._row_cost)
