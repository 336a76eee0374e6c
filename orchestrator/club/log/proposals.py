"""Turns a proposed charter into the changes that the log orders."""

from __future__ import annotations

from collections.abc import Sequence

from checkpoint.sealing.format.charter import Charter
from orchestrator.club.formats.charters import trustee_name
from orchestrator.club.log import changes as log
from orchestrator.trustees.members import FURTHER_MACHINE


def changes_between(charters: Sequence[Charter], proposal: Charter) -> tuple[log.Change, ...]:
    """Return what a whole proposed charter asks for. Further layers are not among that: they need an admission."""
    before = charters[-1]
    known = [*charters, proposal]
    changes: list[log.Change] = [log.AddTrustee(key) for key in proposal.trustees if key not in before.trustees]
    if (proposal.host, proposal.authority) != (before.host, before.authority):
        changes.append(log.SetHost(proposal.host, proposal.owner, proposal.authority, proposal.contacts))
    staying = {trustee_name(known, key).lower() for key in proposal.trustees}
    gone = {name: "" for key in before.trustees if (name := trustee_name(known, key)).lower() not in staying}
    gone |= {FURTHER_MACHINE.sub("", one.name): one.person for one in before.seats if proposal.seat(one.key) is None}
    changes += [log.Remove(name, person) for name, person in sorted(gone.items())]
    return (*changes, *[log.SetAdmission(proposal.admission)] * (proposal.admission != before.admission))
