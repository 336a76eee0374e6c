"""What the participant of an open run does outside the step protocol."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from actors.interface.status import MeshStatus
from actors.participant.extension import ParticipantExtension, ParticipantParts
from actors.steps.consensus.commit_record import CommitRecord
from actors.steps.open_run.trust.roles import is_contributor_ticket


class OpenRunMember(ParticipantExtension):
    """Lets gossip doubt what contributors say, and tells the admission server what it needs."""

    def __init__(self, parts: ParticipantParts) -> None:
        self._parts = parts
        parts.gossip.core.doubt(lambda record: is_contributor_ticket(record.ticket, record.group))

    def describe(self, status: MeshStatus) -> MeshStatus:
        """Add whose tickets are revoked, and who has worked in the newest round."""
        revoked = tuple(self._parts.gossip.core.revoked)
        return replace(
            status, is_open=True, has_one_owner=False, revoked=revoked, round_work=_round_work(self._parts.log.records)
        )


def _round_work(records: Sequence[CommitRecord]) -> dict[str, int]:
    work: Counter[str] = Counter()
    for record in reversed(records):
        if (record.era, record.slot) != (records[-1].era, records[-1].slot):
            break
        work.update({name: len(indices) for name, indices in record.counted.items()})
    return dict(work)
