"""What a member knows of the earlier authorities of a club whose host has changed.

A club's *host* holds the key that signs its members' certificates, the *authority*. A new host has another key. TLS and
`RunCrypto` load this file to learn which earlier authorities they still accept.

Members keep the certificates that they have, so that one who was away can still reach the others and hear of the
change. But an earlier authority's certificate counts only for the machines that have a seat in the club's log.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from actors.transport.wire.errors import IdentityError
from checkpoint.storage.atomic_file import atomic_write

FILE = "succession.json"
"""The file of the succession, in a participant's folder, beside `ca.pem`, which has the present authority."""


@dataclass(frozen=True)
class Succession:
    """The earlier authorities of a club, and for whom they count. It is empty unless the host has changed."""

    authorities: tuple[str, ...] = ()
    """The certificates of the earlier authorities, in PEM."""
    members: tuple[str, ...] = ()
    """The peer ids for which their certificates count."""
    host: str = ""
    """The peer id of the present host. It counts as having no ticket, and all other members as having one."""

    @staticmethod
    def load(folder: Path) -> Succession:
        """Return the succession that is stored in a participant's folder. Raises IdentityError."""
        try:
            return _SUCCESSION.validate_json((folder / FILE).read_bytes())
        except FileNotFoundError:
            return Succession()
        except OSError, ValueError:
            raise IdentityError(f"{folder / FILE} is damaged; delete it, and repeat the command") from None

    def save(self, folder: Path, authority: str) -> None:
        """Write this file and then `ca.pem`. After a crash in between, the old authority is trusted. Raises OSError."""
        for name, content in ((FILE, _SUCCESSION.dump_json(self)), ("ca.pem", authority.encode())):
            if not (folder / name).exists() or (folder / name).read_bytes() != content:
                with atomic_write(folder / name, 0o644) as file:
                    file.write(content)


_SUCCESSION = TypeAdapter(Succession)
