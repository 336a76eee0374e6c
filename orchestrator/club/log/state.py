"""A club after some entry of its log."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import Annotated

from blake3 import blake3
from pydantic import Field, TypeAdapter

from actors.club.agreed_file import Agreed
from checkpoint.sealing.format.charter import Charter
from checkpoint.sealing.format.keys import PublicKey
from orchestrator.club.formats.labs import LabsPlan
from orchestrator.club.formats.notice import Notice
from orchestrator.club.formats.versions import Source, Version
from orchestrator.club.log.changes import AllowScores, ClubFile, CutAnew, Intention, Model, SetSettings


@dataclass(frozen=True)
class Settled:
    """What has become of an intention. The state keeps it for as long as a signature of it could count."""

    intention: str
    """The intention's hash."""
    entry: int
    problem: str = ""
    """Why it has changed nothing, as a sentence; empty if it was carried out."""


@dataclass(frozen=True)
class ClubState:
    """All that the members have agreed on. Equal entries give equal bytes at every member."""

    entry: int
    """The number of entries so far. With 0, it is what a member makes of its own files; see `folder/first_entry.py`."""
    run: str
    """The notice of the present run, as its host has signed it."""
    versions: tuple[Version, ...]
    """All that the club has begun, the oldest first. The members' files are not among their sources."""
    answering: int
    model: Model
    files: tuple[ClubFile, ...] = ()
    settled: tuple[Settled, ...] = ()
    is_ordered_by_host: bool = False
    """Whether the trustees are people outside the club, who run no program of it. The host's program then orders."""
    charters: Annotated[tuple[Charter, ...], Field(exclude=True)] = ()
    """All charters, from the first one. They are stored apart, since their signatures differ between members."""
    settings: tuple[SetSettings, ...] = ()
    """The changes of the present run's settings, the oldest first."""
    scores: tuple[AllowScores, ...] = ()
    """The budgets for evaluations of the present run."""
    applied_settings: int = 0
    """How many of `settings` the runs with earlier cuts have applied, so that the present one begins with them."""
    later_cuts: CutAnew | None = None
    """The cuts that the trustees have approved last, if they are not those of the notice."""
    branches: tuple[tuple[int, int], ...] = ()
    """The newest timelines of labs with several cuts, each with the commit at which it has left the earlier ones."""
    endorsement: str = ""
    """That of the last `SignCuts`. The notice may still have the one of a former host."""

    @property
    def club(self) -> str:
        """Tells this club from all others, whatever its name."""
        return self.charters[0].digest

    @property
    def charter(self) -> Charter:
        """The present one."""
        return self.charters[-1]

    @cached_property
    def text(self) -> bytes:
        """It without its charters."""
        # Stored votes name the bytes of a state that had none of these fields.
        added = ("settings", "scores", "applied_settings", "later_cuts", "branches", "endorsement")
        unused = {name for name in added if not getattr(self, name)}
        return _STATE.dump_json(self, exclude=unused)

    @cached_property
    def digest(self) -> str:
        """Stands for it in votes, beside the hash of its charter."""
        return blake3(self.text).hexdigest(16)

    @staticmethod
    def parse(text: bytes | str, charters: tuple[Charter, ...]) -> ClubState:
        """Read what `text` has given. Raises ValueError."""
        state = replace(_STATE.validate_json(text), charters=charters)
        # The votes name these very bytes, also once a later release has added a field.
        vars(state)["text"] = text.encode() if isinstance(text, str) else text
        return state

    def voters(self, charter: Charter | None = None) -> tuple[list[PublicKey], int]:
        """Return whose programs order the next entry, the host first, and how many of them are a quorum."""
        charter = charter or self.charter
        host = PublicKey.parse(charter.owner)
        if self.is_ordered_by_host:
            return [host], 1
        return sorted(map(PublicKey.parse, charter.trustees), key=lambda one: one != host), charter.quorum

    @cached_property
    def notice(self) -> Notice:
        """That of the present run, with all versions and the charters up to its start. Raises ValueError.

        Only the newest version and the one that answers have all their sources: see `with_sources`.
        """
        notice = signed_notice(self.run, self.charters)
        last = next((at for at, one in enumerate(self.charters) if one.digest == notice.charter), None)
        charters = notice.charters if last is None else self.charters[: last + 1]
        shown = (self.answering, self.versions[-1].number)
        versions = tuple(self.with_sources(one) if one.number in shown else one for one in self.versions)
        return replace(notice, versions=versions, answering=self.answering, charters=charters)

    def with_sources(self, version: Version) -> Version:
        """Return a version with the members' files that it has learned."""
        own = (one for one in self.files if any(first <= version.number < stop for first, stop in one.versions))
        learned = (Source(one.person, one.name, one.tokens, one.code) for one in own)
        return replace(version, sources=(*version.without_contributions.sources, *learned))

    @property
    def labs(self) -> LabsPlan | None:
        """The notice's plan, with the cuts that are approved now."""
        plan = self.notice.labs
        if plan is None or self.later_cuts is None:
            return plan
        return replace(plan, cuts=self.later_cuts.cuts, switch_s=self.later_cuts.switch_s)

    @property
    def has_cuts(self) -> bool:
        """Whether the labs have approved cuts to switch between."""
        return self.labs is not None and bool(self.labs.cuts)

    @property
    def run_settings(self) -> tuple[SetSettings, ...]:
        """Those of `settings` that the present run has to decide."""
        return self.settings[self.applied_settings :]

    @property
    def agreed(self) -> Agreed:
        """What the members' participants need to know of `settings`, `scores` and `branches`."""
        changes = tuple((change.settings, Intention((change,)).digest) for change in self.run_settings)
        scores = {budget.grant: budget.tokens for budget in self.scores}
        return Agreed(self.notice.first_timeline, changes, scores, branches=self.branches)

    def outcome(self, intention: str) -> Settled | None:
        """Return what has last become of the intention with this hash, if that was recently."""
        return self._outcomes.get(intention)

    @cached_property
    def _outcomes(self) -> dict[str, Settled]:
        return {one.intention: one for one in self.settled}


_STATE = TypeAdapter(ClubState)


def signed_notice(text: str, charters: tuple[Charter, ...]) -> Notice:
    """Read a notice that one of a club's hosts has signed. Raises ValueError."""
    *later, first = dict.fromkeys(one.authority for one in reversed(charters))
    for authority in later:
        try:
            return Notice.parse(text.encode(), authority.encode())
        except ValueError:  # an earlier host has signed it
            continue
    return Notice.parse(text.encode(), first.encode())
