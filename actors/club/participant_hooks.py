"""What a club adds to a participant's control process. Every run imports this file, and only a club's any other."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from actors.interface.spec import ParticipantSpec

if TYPE_CHECKING:  # the registry of messages imports this file, and needs none of these
    from actors.participant.extension import ParticipantExtension, ParticipantParts
    from actors.steps.protocol import StepProtocol
    from actors.transport.tcp import TcpTransport


def listening(spec: ParticipantSpec, transport: TcpTransport, protocol: Callable[[], StepProtocol | None]) -> None:
    """Answer members who ask for the newest notice or bring mail, also before the run has begun here."""
    if not spec.mesh.hosted:
        return
    from actors.club.notice_answer import notice_answer

    folder = Path(spec.folder).parent
    transport.gossip.notice = lambda peer_id, request: notice_answer(folder, protocol(), peer_id, request)


def restores_folders(spec: ParticipantSpec) -> bool:
    """A club's members keep backups, and move to other machines."""
    return spec.mesh.hosted


def resumes_other_cuts(spec: ParticipantSpec) -> bool:
    """Labs cut the model anew for each majority of them."""
    return spec.layout.majority_cuts


def extensions(parts: ParticipantParts) -> list[ParticipantExtension]:
    """Return the parts of a club's member."""
    found: list[ParticipantExtension] = []
    if parts.spec.checkpoint.club:
        from actors.club.admission_driver import TrusteeAdmission

        found.append(TrusteeAdmission(parts))
    if parts.spec.mesh.hosted:
        from actors.club.member import ClubMember

        found.append(ClubMember(parts))
    return found


def standing_budget(spec: ParticipantSpec, grant: str) -> int:
    """Return the number of scores that the club's trustees have agreed on for a standing grant."""
    if not (spec.mesh.hosted and spec.folder):
        return 0
    from actors.club.agreed_file import Agreed

    return Agreed.read(Path(spec.folder).parent, spec.checkpoint.first_timeline).scores.get(grant, 0)
