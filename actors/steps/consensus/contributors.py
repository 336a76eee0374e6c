"""Who is a contributor of an open run, and what its name and ticket say. Pure functions.

In a run with reserved stages, every guest is a contributor, unless the owner has added its ticket to a site. It
computes and earns credit. It never votes, leads, writes a checkpoint or gets a reserved stage, and its word never
counts against a founder.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

SITE = "site-"
_MACHINE = re.compile(r"(door[0-9]*)_(.+)-([0-9]{1,9})-([0-9a-f]{4})")


def contributors_of(
    reserved: tuple[int, ...], tickets: Mapping[str, str], groups: Iterable[tuple[str, str]]
) -> frozenset[str]:
    """Return the contributors' peer ids, from these fields of a decision."""
    if not reserved:
        return frozenset()
    return frozenset(tickets.values()).difference(peer for peer, group in groups if group.startswith(SITE))


@dataclass(frozen=True)
class MachineName:
    """The name in the ticket that a door gives to a contributor's machine."""

    door: str
    """The delegate that has signed the ticket."""
    person: str
    """The public name that the contributor has chosen."""
    timeline: int
    """The first timeline of the run. After a resume the ticket is void, so nobody returns without passing a door."""
    tag: str
    """Four hex digits that tell a person's machines apart."""

    def __str__(self) -> str:
        return f"{self.door}_{self.person}-{self.timeline}-{self.tag}"

    @classmethod
    def parse(cls, name: str) -> MachineName | None:
        """Return the parts of a participant's name; None unless a door has made it."""
        match = _MACHINE.fullmatch(name)
        return None if match is None else cls(match[1], match[2], int(match[3]), match[4])


def public_name(name: str) -> str:
    """Return the name that the person behind a participant has chosen."""
    machine = MachineName.parse(name)
    return name if machine is None else machine.person
