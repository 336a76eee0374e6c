"""Where a lab finds its club's relay after that has moved.

The notice has the address that the host has signed, and keeps it over all switches of a training. A new one cannot
travel through the relay that is gone, and the host may be queued, so each lab names it itself. Its folder remembers
that for all its jobs and commands. An address grants nothing: labs know each other by their keys.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.further_boxes import labs_folder
from orchestrator.tickets.joining.system import RunningSystem

_FILE = "relay.addresses"
"""The file in the folder of a lab's first box. Its first line has the present address, and each other a former one."""


@dataclass(frozen=True)
class MovedRelay:
    """What a lab has said about the relay's address. Both fields are empty until it has named one."""

    address: str = ""
    former: tuple[str, ...] = ()

    @staticmethod
    def read(folder: Path) -> MovedRelay:
        """Return what the lab of a member's folder has named last. Raises OSError."""
        try:
            address, *former = (labs_folder(folder) / _FILE).read_text(errors="replace").split() or [""]
        except FileNotFoundError:
            return MovedRelay()
        return MovedRelay(address, tuple(former))

    def applied_to(self, addresses: Iterable[str]) -> tuple[str, ...]:
        """Return these addresses with the present one in place of the former ones, since each dead one costs time."""
        return tuple(dict.fromkeys(self.address if address in self.former else address for address in addresses))


def present_relays(club: ClubFolder) -> tuple[str, ...]:
    """Return the `host:port` of each relay at which this member meets the others. Raises OSError."""
    return MovedRelay.read(club.folder).applied_to(club.notice.relays)


def meets_at_relay(club: ClubFolder | None) -> bool:
    """Whether this is a club of labs whose first address is that of a relay, and not the host's own port."""
    if club is None or club.notice.labs is None or not club.notice.relays:
        return False
    return club.notice.contacts[:1] == club.notice.relays[:1]


def repeats_line(system: RunningSystem) -> bool:
    """Whether a command has started itself again, or its job has been requeued."""
    return system.is_restarted or system.place.requeues not in ("", "0")


def move_relay(folder: Path, address: str, *, is_repeated: bool = False) -> str:
    """Remember the relay's `host:port` if the folder's club `meets_at_relay`, and return the one that holds now.

    Args:
        folder: a member's.
        address: as the lab has named it.
        is_repeated: whether it comes from a command that `repeats_line`, which must not undo a later move.

    Raises ValueError, OSError.
    """
    club = ClubFolder.at(folder)
    if club is None or not meets_at_relay(club):
        return address
    before = MovedRelay.read(folder)
    if is_repeated:
        (address,) = before.applied_to([address])
    known = dict.fromkeys([*before.former, before.address, club.notice.relays[0]])
    former = tuple(other for other in known if other not in ("", address))
    if MovedRelay(address, former) != before:  # a full disk must not end a job that only repeats it
        with atomic_write(labs_folder(folder) / _FILE) as file:
            file.write("".join(f"{line}\n" for line in (address, *former)).encode())
    return address
