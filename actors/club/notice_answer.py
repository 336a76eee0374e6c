"""What the participant of a club answers when a member asks it for the newest notice."""

from __future__ import annotations

import contextlib
from pathlib import Path

from actors.club.courier import MAIL, PostOffice
from actors.club.roll_answer import PRESENT, roll_answer
from actors.participant.storage.state_dir import CORRECTION, CORRECTIONS, HEARD, NOTICE, mail_folder, removed_machines
from actors.steps.protocol import StepProtocol
from checkpoint.storage.atomic_file import atomic_write


def notice_answer(folder: Path, protocol: StepProtocol | None, peer_id: str, request: bytes) -> bytes:
    """Return a line that names the newest change of view, and then the host's notice; nothing without one.

    Args:
        folder: the member's, which has the club's notice.
        protocol: the step protocol of this participant, once its run has begun.
        peer_id: of the member who asks.
        request: may show that member's own notice. One that begins with `MAIL` gets the answer of `PostOffice`.
    """
    if request.startswith(PRESENT):
        return roll_answer(folder, peer_id, request)
    changes = protocol.context.proofs.view_changes if protocol is not None else ()
    if not changes:
        _leave(folder / HEARD, peer_id, b"")
    if request.startswith(MAIL):
        return PostOffice(mail_folder(folder), removed_machines(folder)).answer(peer_id, request)
    if request.startswith(CORRECTION):
        _leave(folder / CORRECTIONS, peer_id, request)
    with contextlib.suppress(OSError):
        notice = (folder / NOTICE).read_bytes()
        return f"{changes[-1].decision.reference if changes else ''}\n".encode() + notice
    return b""


def _leave(folder: Path, peer_id: str, request: bytes) -> None:
    """Leave a member's request for the command, which checks it. The member repeats it if the disk is full."""
    with contextlib.suppress(OSError):
        folder.mkdir(exist_ok=True)
        with atomic_write(folder / peer_id) as file:
            file.write(request)
