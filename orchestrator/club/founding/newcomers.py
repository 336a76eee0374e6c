"""The file with which a new lab approves a training that is cut anew for it. It has the log's newest state."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from pydantic import TypeAdapter

from actors.participant.storage.state_dir import joined_folders
from actors.transport.security.identity import Identity
from orchestrator.club.folder.further_boxes import AWAITS_CUTS
from orchestrator.club.folder.moved_relay import move_relay
from orchestrator.club.folder.remembered import remembered_guest
from orchestrator.club.folder.stored_state import keep_notice
from orchestrator.club.formats.approval import training_lines
from orchestrator.club.formats.approval_files import mark_approved
from orchestrator.club.formats.notice import OF_A_START, Notice
from orchestrator.club.log.changes import AddTrustee, Intention
from orchestrator.club.log.head import FILE, Head, proven_head, stored_head
from orchestrator.club.log.rules import changed
from orchestrator.club.people.governance import request_lines
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.join_lock import only_join
from orchestrator.tickets.joining.ticket_config import is_renewed
from orchestrator.tickets.ticket import Ticket
from orchestrator.trustees.members import member_key


@dataclass(frozen=True)
class _Mailed:
    head: str
    request: Intention


_MAILED = TypeAdapter(_Mailed)
_OF_THE_PRESENT_CUT = (*OF_A_START, "checkpoint.threshold", "layout.layers_per_stage", "layout.stages")
"""The beginnings of the keys of settings that each switch replaces, so that a new lab never trains with these."""


def invitation(folder: Path, request: Intention) -> bytes:
    """Return the file for the new labs of a request, given the host's folder. Raises OSError."""
    return _MAILED.dump_json(_Mailed((folder / FILE).read_text(), request), indent=1)


@dataclass(frozen=True)
class Invitation:
    """What a new lab is asked to approve."""

    folder: Path
    """The lab's."""
    head: Head
    request: Intention

    @staticmethod
    def read(path: Path, data: bytes) -> Invitation | None:
        """Return what `invitation` has written to a path; None for any other file. Raises ConfigError, OSError."""
        try:
            mailed = _MAILED.validate_json(data)
        except ValueError:
            return None
        if (head := proven_head(mailed.head.encode())) is not None:
            for folder in joined_folders(head.state.charter.training):
                with contextlib.suppress(ValueError, FileNotFoundError):  # the club may be another one of that name
                    if (found := Invitation(folder, head, mailed.request))._is_for_lab():
                        return found
        raise ConfigError(
            f"{path} is damaged, or for no lab that has been declared in this home folder. A lab that is in the club "
            "already agrees with `tessera trustee approve`."
        )

    def _is_for_lab(self) -> bool:
        participant = self.folder / self.folder.name
        charter = changed(self.head.state, self.request).charter
        is_of_host = charter.authority.encode() == (participant / "ca.pem").read_bytes()
        is_seated = is_of_host and charter.seat(Identity.load_or_create(participant).peer_id) is not None
        return is_seated and AddTrustee(str(member_key(self.folder.name).key.public)) in self.request.changes

    @property
    def notice(self) -> Notice:
        """That of the club's present run."""
        return self.head.state.notice

    @property
    def with_new_cuts(self) -> Notice:
        """The same with the cuts of the request, to show them."""
        return replace(self.notice, labs=changed(self.head.state, self.request).labs)

    def lines(self) -> Iterator[str]:
        """Yield what the lab agrees to. The last line has the code."""
        present = self.notice.settings
        settings = {key: value for key, value in present.items() if not key.startswith(_OF_THE_PRESENT_CUT)}
        if (cuts := changed(self.head.state, self.request).later_cuts) is not None:
            settings |= cuts.settings
        yield from training_lines(replace(self.notice, settings=settings))
        yield from request_lines(self.head.state, self.request)
        yield f"Ask the other labs whether the code of this request is {self.request.code}."

    def store(self) -> None:
        """Keep the club's state and the approval, unless the lab's jobs know the club already. Raises OSError."""
        folder = self.folder
        if stored_head(folder) is None:
            with only_join(folder):
                (folder / AWAITS_CUTS).touch()
                keep_notice(folder, folder / folder.name, self.notice, self.head.state.run.encode())
                mark_approved(folder, self.notice)
                self.head.save(folder)
                if ticket := remembered_guest(folder, [])[0]:  # the relay may have moved since the notice was signed
                    move_relay(folder, Ticket.decode(ticket, is_renewed).addresses[0][1])
