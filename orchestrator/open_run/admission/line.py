"""The public line of an open run. It has no secret, so it can stand on a web page."""

from __future__ import annotations

import base64
import re
from dataclasses import dataclass, replace

import msgpack

from actors.transport.connections.address import split_address
from actors.transport.security.identity import Owner, authority_id, is_signed
from checkpoint.storage.user_folders import checked_name
from orchestrator.config.run_config import ConfigError

PREFIX = "tessera-open1-"
MAX_DOORS = 8
MAX_CHARACTERS = 3000
_ANY_VERSION = re.compile(r"tessera-open[0-9]+-")


def is_public_line(text: str) -> bool:
    """Whether a text is meant as a public line, of any version."""
    return _ANY_VERSION.match(text.strip()) is not None


@dataclass(frozen=True)
class PublicLine:
    """Leads a stranger to the doors of a run, and lets it recognise them. It stays valid when the run is resumed."""

    run_id: str
    owner: str
    """The owner's public key, in hex."""
    number: int
    """Counts the lines of this run. The owner closes one by revoking its `revoked_as`."""
    doors: tuple[str, ...]
    """The `host:port` of each door."""
    signature: bytes = b""

    @classmethod
    def signed(cls, owner: Owner, run_id: str, number: int, doors: tuple[str, ...]) -> PublicLine:
        """Return a new line."""
        line = cls(run_id, authority_id(owner.ca_pem), number, doors[:MAX_DOORS])
        return replace(line, signature=owner.sign(line._text))

    @property
    def _text(self) -> bytes:
        return "\n".join(("tessera/line/1", self.run_id, str(self.number), *self.doors)).encode()

    @property
    def revoked_as(self) -> str:
        """The name whose revocation closes this line at all doors. No participant can have it."""
        return f"line.{self.number}"

    def encode(self) -> str:
        """Return it as a text without spaces."""
        packed = msgpack.packb([self.run_id, bytes.fromhex(self.owner), self.number, self.doors, self.signature])
        return PREFIX + base64.urlsafe_b64encode(packed).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> PublicLine:
        """Read a line that its owner has signed. Raises ConfigError."""
        text = "".join(text[:MAX_CHARACTERS].split())
        if is_public_line(text) and not text.startswith(PREFIX):
            raise ConfigError("This line is for a newer release of Tessera. Install the one that its page names.")
        try:
            packed = base64.urlsafe_b64decode(text.removeprefix(PREFIX) + "==")
            run_id, owner, number, doors, signature = msgpack.unpackb(packed)
            line = cls(checked_name(run_id, "The run id"), owner.hex(), int(number), tuple(doors), signature)
            for door in line.doors:
                split_address(door)
            is_whole = 0 < len(line.doors) <= MAX_DOORS and is_signed(line.owner, line._text, line.signature)
        except ValueError, TypeError, AttributeError, OverflowError, msgpack.UnpackException:
            is_whole = False
        if not is_whole:
            raise ConfigError("This line is damaged. Copy it again, from its first to its last character.")
        return line
