"""What the participant of a club answers when a member asks it for the newest notice."""

from __future__ import annotations

import contextlib
from pathlib import Path

from actors.participant.storage.state_dir import CORRECTION, CORRECTIONS, NOTICE
from actors.steps.protocol import StepProtocol
from checkpoint.storage.atomic_file import atomic_write


def notice_answer(folder: Path, protocol: StepProtocol | None, peer_id: str, request: bytes) -> bytes:
    """Return a line that names the newest change of view, and then the host's notice; nothing without one.

    Args:
        folder: of the member, which has her notice.
        protocol: of her participant, once its run has begun.
        peer_id: of the member who asks.
        request: may show that member's own notice.
    """
    if request.startswith(CORRECTION):
        _keep_correction(folder / CORRECTIONS, peer_id, request)
    changes = protocol.context.proofs.view_changes if protocol is not None else ()
    with contextlib.suppress(OSError):
        notice = (folder / NOTICE).read_bytes()
        return f"{changes[-1].decision.reference if changes else ''}\n".encode() + notice
    return b""


def _keep_correction(folder: Path, peer_id: str, request: bytes) -> None:
    """Leave a member's notice for the command, which checks it. The member repeats it if the disk is full."""
    with contextlib.suppress(OSError):
        folder.mkdir(exist_ok=True)
        with atomic_write(folder / peer_id) as file:
            file.write(request)
