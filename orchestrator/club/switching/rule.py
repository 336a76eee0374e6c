"""When labs start a run, hand it over, or go on with another cut. A state machine without files, sockets or clocks."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from orchestrator.telemetry.incidents.incident import names

BEAT_S = 3.0
"""The time between two calls with which a lab says that it is present."""
ABSENT_S = 45.0
"""A lab that has been silent for this long is absent."""
SETTLE_S = 4 * BEAT_S
"""A command listens for this long before it takes the silence of a lab for its absence."""
RETRY_SWITCHES = 10
"""After a hand-over that has led to no other run, the labs train for the time of so many switches before the next."""


@dataclass(frozen=True, order=True)
class Saved:
    """A sealed checkpoint with which a run can begin, or `BEGINNING`. The greater one is the newer one."""

    timeline: int
    commit: int
    manifest: str = ""
    """The hash of its manifest."""
    changes: int = 0
    """How many agreed changes of settings the present run has settled, also after this checkpoint."""
    decided_at: tuple[int, ...] = ()
    """The step from which the `+500` of each of them counts."""
    skips: tuple[tuple[int, int], ...] = ()
    """The step and the samples of each skip that the present run has decided."""
    rollbacks: tuple[int, ...] = ()
    """The commit to which each rollback of the present run has returned."""
    first_skipped: tuple[int, ...] = ()
    """The first sample that each of `skips` leaves out."""
    mix_starts: tuple[int, ...] = ()
    """The first sample of each mix of data that the present run has decided."""
    is_return: bool = False
    """Whether the switch to it settles the last of `changes`, with which the trustees send the training here."""


BEGINNING = Saved(0, 0)
"""Stands for a checkpoint until the training has one. Each lab makes its initial weights, so it has no manifest."""


@dataclass(frozen=True)
class WayBack:
    """What one lab has of the checkpoint to which the trustees send the training back; see `going_back.py`."""

    number: int
    """That of the request, among the changes of settings that the present run has to settle."""
    timeline: int
    commit: int
    manifest: str
    lacking: tuple[int, ...] = ()
    """The parts whose files are not on this lab's disk."""
    trustees: tuple[str, ...] = ()
    """The labs that have its keys."""
    threshold: int = 0
    """How many of them open it."""


@dataclass(frozen=True)
class Presence:
    """What the command of one lab says of itself."""

    run: int
    """The number of the newest run that the lab knows. All other fields are about that run."""
    step: int = 0
    """The number of steps that are committed, or that this lab has voted for."""
    checkpoint: Saved | None = None
    """The newest one of the training that the lab knows."""
    timeline: int = 0
    """The highest one that the run may have reached."""
    is_running: bool = False
    """Whether the lab's participants run."""
    has_closed: bool = False
    """Whether the lab has stored that it never takes part in this run again."""
    waited_s: float = 0.0
    """How long the lab has known the run to be without one of its labs, at this step and over all its jobs."""
    seconds_left: float = math.inf
    """The time until its job's limit."""
    has_finished: bool = False
    """Whether the training has ended with this run."""
    way_back: WayBack | None = None
    is_bound: bool = False
    """Whether the lab has stored that no other founding may replace that of this run; see `mark_bound`."""


@dataclass(frozen=True)
class Roll:
    """Who is present, as one lab sees it."""

    own: Presence
    others: Mapping[str, Presence]
    """The other labs that are present, by name."""
    cut: int
    """The number of the cut of the run that `own` names."""
    overdue: Collection[str] = ()
    """The labs that have missed their last calls. They may have gone without a word, so no run begins with them."""
    silent_s: Mapping[str, float] = field(default_factory=dict)
    """How long each lab has been silent whose last word came from its run, and was no goodbye. Its command may be
    starting again for the next run."""
    has_old_folder: bool = False
    """Whether this lab may have taken part in a later run, and forgotten that because its folder was restored."""


@dataclass(frozen=True)
class CutSpeed:
    """All that the rule has to know of a cut."""

    labs: frozenset[str]
    step_s: float
    """The predicted time of a step; infinite if the cut may no longer begin a run."""


@dataclass(frozen=True)
class Start:
    """Start this lab's participants in the present run."""


@dataclass(frozen=True)
class HandOver:
    """Interrupt this lab's participants. The run then writes a checkpoint if it can, and ends at all labs."""

    reason: str


@dataclass(frozen=True)
class Switch:
    """Store that this lab has closed the present run, and only then sign that the next one begins so."""

    cut: int
    checkpoint: Saved
    first_timeline: int
    lost_steps: int = 0
    """The committed steps that this gives up without the trustees' word."""


@dataclass(frozen=True)
class Wait:
    """This lab cannot train now. The idle limit applies."""

    reason: str


Effect = Start | HandOver | Switch | Wait


class SwitchRule:
    """Decides for one lab what follows from who is present. One object lasts for one run, and the wait before it.

    Call `handle` about every `BEAT_S`, also while the participants run. An effect is returned for as long as it holds,
    so carrying it out twice must do no harm. No effect means that the lab trains, or that it is about to.

    Two cuts never train at once. A run needs every one of its labs, and nobody returns `Switch` before one of them has
    closed it: a lab of the run does so itself, after its participants have ended, and any other one waits for that
    word. The log then orders only one of the switches. Steps are given up only after `lost_wait_s`, if another lab
    has closed the run already, or if the trustees send the training back. A lab that may have forgotten a switch
    starts no run.

    Args:
        me: the name of this lab.
        cuts: those that the labs have approved.
        quorum: the number of labs that have to sign a switch.
        switch_s: the time without training that a switch is expected to take.
        lost_wait_s: how long the labs wait for an absent one that has steps which no checkpoint has.
        handed_over_at: when this lab has last handed the present run over, by the clock of `handle`.
        first_commit: the one with which the present run has begun.
    """

    def __init__(
        self,
        me: str,
        cuts: Sequence[CutSpeed],
        quorum: int,
        switch_s: float,
        lost_wait_s: float,
        handed_over_at: float = -math.inf,
        first_commit: int = 0,
    ) -> None:
        self._me = me
        self._first_commit = first_commit
        self._cuts = cuts
        self._quorum = quorum
        self._switch_s = switch_s
        self._lost_wait_s = lost_wait_s
        self._retry_at = handed_over_at + RETRY_SWITCHES * switch_s
        self._settled_at = math.inf
        self._majority_since = math.inf
        """The time since which another cut has had all its labs, while the run lacks one."""

    def handle(self, now: float, roll: Roll) -> list[Effect]:
        """Return what this lab does now."""
        self._settled_at = min(self._settled_at, now + SETTLE_S)
        own = roll.own
        if any(other.run > own.run for other in roll.others.values()):
            return []  # the mail brings that run
        present = {self._me: own, **roll.others}
        labs = self._cuts[roll.cut].labs
        informed = {lab: one for lab, one in present.items() if one.run == own.run}
        is_closed = any(one.has_closed for lab, one in informed.items() if lab in labs)
        can_go_on = labs <= present.keys() and not is_closed
        has_majority = not can_go_on and self._fastest(present) is not None
        self._majority_since = min(self._majority_since, now) if has_majority else math.inf
        if (back := self._way_back(informed, can_go_on=can_go_on)) is not None:
            return self._going_back(now, roll, informed, *back)
        if can_go_on:
            return self._with_all(now, roll, present, informed)
        if now < self._settled_at:
            return []
        return self._without_some(now, roll, present, informed, is_closed=is_closed)

    def _with_all(
        self, now: float, roll: Roll, present: Mapping[str, Presence], informed: Mapping[str, Presence]
    ) -> list[Effect]:
        """All labs of the run are here, so it goes on unless another cut pays."""
        own = roll.own
        labs = self._cuts[roll.cut].labs
        better = self._paying_cut(roll.cut, present)
        checkpoint = _newest(informed)
        is_saved = checkpoint is not None and not _unsaved_steps(informed)
        if own.is_running:
            if better is None or not (is_saved or (own.step and now >= self._retry_at)):
                return []
            newcomers = sorted(self._cuts[better].labs - labs)
            return [HandOver(f"{names(newcomers)} can take part" if newcomers else "another cut is faster")]
        is_at_rest = labs <= informed.keys() and not any(one.is_running for one in informed.values())
        if better is not None and checkpoint is not None and is_saved:
            return self._switch(roll, better, checkpoint, present) if is_at_rest else []
        if self._me not in labs:
            return [] if better is not None and self._me in self._cuts[better].labs else [self._left_out(labs)]
        if roll.has_old_folder:  # the labs that are present may all have missed that switch
            return [Wait("its folder may be older than a switch, so it waits for a further lab's copy of the log")]
        # The others may still be handing over, or catching up with the log.
        return [Start()] if labs <= informed.keys() and not labs.intersection(roll.overdue) else []

    def _without_some(
        self,
        now: float,
        roll: Roll,
        present: Mapping[str, Presence],
        informed: Mapping[str, Presence],
        *,
        is_closed: bool,
    ) -> list[Effect]:
        """The run cannot go on, because a lab is absent or has closed it."""
        own = roll.own
        absent = sorted(self._cuts[roll.cut].labs - present.keys())
        best = self._fastest(present)
        checkpoint = _newest(informed)
        if best is None or len(present) < self._quorum:
            return [Wait(self._lack(present))]
        if checkpoint is None:
            return [Wait(f"waiting for {names(absent) or 'the other labs'}, since no present lab has the checkpoint")]
        unsaved = _unsaved_steps(informed)
        left_s = self._lost_wait_s - _waited_s(informed)
        if unsaved and left_s > 0 and not is_closed:
            steps = f"{unsaved:,} {'step' if unsaved == 1 else 'steps'}"
            limit = f"The others go on without it once they have waited {self._lost_wait_s:,.0f} s"
            return [Wait(f"waiting for {names(absent)}, which has {steps} that no checkpoint has. {limit}")]
        # First jobs that were submitted together start some moments apart. Taking the last one in would cost a switch.
        is_first = not (checkpoint.commit or unsaved or is_closed or any(one.is_bound for one in informed.values()))
        if is_first and now < self._majority_since + ABSENT_S + self._switch_s:
            return []
        # The host cannot replace this founding afterwards, so only labs that have approved it count.
        if is_first and (best := self._fastest(informed)) is None:
            return [Wait(f"waiting for {names(sorted(present.keys() - informed.keys()))} to approve the new founding")]
        if own.is_running:
            return [HandOver(f"the labs go on without {names(absent)}" if absent else "another lab has closed it")]
        if any(one.is_running for one in informed.values()):
            return []  # their last word may name a newer checkpoint
        # Leaving a slow lab out would cost a further switch, for which the next slow one would be left out.
        if any(roll.silent_s.get(lab, math.inf) < ABSENT_S + self._switch_s for lab in absent):
            return []
        return self._switch(roll, best, checkpoint, present)

    def _way_back(self, informed: Mapping[str, Presence], *, can_go_on: bool) -> tuple[int, Saved] | None:
        """Return the cut and the checkpoint with which a switch does what the trustees ask for next, if one has to."""
        newest = _newest(informed)
        timeline = max(one.timeline for one in informed.values())
        ways = {lab: one.way_back for lab, one in informed.items() if one.way_back}
        named = [way for lab, way in ways.items() if informed[lab].timeline == timeline]
        way = max(named, key=lambda way: (way.number, way.timeline), default=None)
        if newest is None or way is None or way.number != newest.changes:
            return None
        if can_go_on and way.commit >= self._first_commit:
            return None  # the run returns there by itself
        lacking = {lab: set(other.lacking) for lab, other in ways.items() if other.manifest == way.manifest}

        def can_load(labs: frozenset[str]) -> bool:
            keepers = [lacking[lab] for lab in labs.intersection(lacking)]
            has_keys = len(labs.intersection(way.trustees)) >= way.threshold
            return has_keys and bool(keepers) and not set.intersection(*keepers)

        cut = self._fastest(informed, can_load)
        if cut is None or len(lacking) < self._quorum:  # only a lab with the manifest signs
            return None
        settled = replace(newest, changes=newest.changes + 1, decided_at=(*newest.decided_at, way.commit))
        return cut, replace(settled, timeline=way.timeline, commit=way.commit, manifest=way.manifest, is_return=True)

    def _going_back(
        self, now: float, roll: Roll, informed: Mapping[str, Presence], cut: int, checkpoint: Saved
    ) -> list[Effect]:
        if roll.own.is_running:
            return [HandOver(f"the trustees send the training back to step {checkpoint.commit:,}")]
        if now < self._settled_at or any(one.is_running for one in informed.values()):
            return []
        switches = self._switch(roll, cut, checkpoint, informed)
        return [replace(switch, lost_steps=0) for switch in switches if isinstance(switch, Switch)]

    def _switch(self, roll: Roll, cut: int, checkpoint: Saved, present: Mapping[str, Presence]) -> list[Effect]:
        informed = {lab: one for lab, one in present.items() if one.run == roll.own.run}
        labs = self._cuts[roll.cut].labs
        is_closed = self._me in labs or any(one.has_closed for lab, one in informed.items() if lab in labs)
        if not is_closed or self._cuts[cut].labs.intersection(roll.overdue):
            return []
        # An absent lab may have begun one more rollback.
        timeline = max(checkpoint.timeline, *(one.timeline for one in informed.values())) + 2
        return [Switch(cut, checkpoint, timeline, _unsaved_steps(informed))]

    def _fastest(
        self, present: Collection[str], suits: Callable[[frozenset[str]], bool] = lambda labs: True
    ) -> int | None:
        possible = [at for at, cut in enumerate(self._cuts) if cut.labs.issubset(present) and cut.step_s < math.inf]
        possible = [at for at in possible if suits(self._cuts[at].labs)]
        return min(possible, key=lambda number: self._cuts[number].step_s, default=None)

    def _paying_cut(self, current: int, present: Mapping[str, Presence]) -> int | None:
        """Return the cut that commits most steps until its first job ends, if that is more than the present one's."""
        before = self._cuts[current]
        before_s = min(present[lab].seconds_left for lab in before.labs)
        paying = []
        for number, cut in enumerate(self._cuts):
            if not cut.labs.issubset(present) or cut.step_s >= before.step_s:
                continue
            lasts_s = min(present[lab].seconds_left for lab in cut.labs)
            switches = 2 if lasts_s < before_s else 1  # a newcomer that leaves first costs another one
            if lasts_s * (1 - cut.step_s / before.step_s) > switches * self._switch_s:
                paying.append(number)
        return min(paying, key=lambda number: self._cuts[number].step_s, default=None)

    def _left_out(self, training: Collection[str]) -> Wait:
        if not any(self._me in cut.labs for cut in self._cuts):
            return Wait(f"the trustees have approved no cut with {self._me} yet")
        return Wait(f"{names(sorted(training))} train, and no cut with {self._me} pays before the next job ends")

    def _lack(self, present: Collection[str]) -> str:
        """Return which further labs would make a cut."""
        possible = (cut for cut in self._cuts if cut.step_s < math.inf)
        lacking = sorted((sorted(cut.labs.difference(present)) for cut in possible), key=lambda labs: (len(labs), labs))
        if not lacking:
            return "no approved cut is left. The host asks for new ones with --cut-anew and --sites"
        fewest = [labs for labs in lacking if len(labs) == len(lacking[0])]
        awaited = " or ".join(dict.fromkeys(names(labs) for labs in fewest if labs)) or "a majority of the labs"
        return f"waiting for {awaited}, since no cut has only {names(sorted(present))}"


def _newest(informed: Mapping[str, Presence]) -> Saved | None:
    """Return the newest checkpoint. A lab that has missed a rollback may name one that the run has given up."""
    timeline = max(one.timeline for one in informed.values())
    named = [one.checkpoint for one in informed.values() if one.checkpoint and one.timeline == timeline]
    if not named or (not max(named).manifest and not all(one.checkpoint for one in informed.values())):
        return None  # a lab knows of one that none of them has
    if named.count(named[0]) == len(named):
        return named[0]
    newest = max(named)
    knowing = max(named, key=lambda saved: (saved.changes, saved))  # a lab outside the run knows none of its decisions
    return replace(knowing, timeline=newest.timeline, commit=newest.commit, manifest=newest.manifest)


def _waited_s(informed: Mapping[str, Presence]) -> float:
    """Return how long the run has lacked a lab at its newest step. A lab outside it may tell of an earlier pause."""
    return max((one.timeline, one.step, one.waited_s) for one in informed.values())[2]


def _unsaved_steps(informed: Mapping[str, Presence]) -> int:
    """Return how many steps the run is beyond its newest checkpoint. After a rollback, earlier words do not count."""
    checkpoint = _newest(informed)
    step = max((one.timeline, one.step) for one in informed.values())[1]
    return max(0, step - (checkpoint.commit if checkpoint else 0))
