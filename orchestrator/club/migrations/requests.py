"""Reads the proposed charters and the approvals that have waited for consent in a club of release 0.6.0."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from checkpoint import mailbox
from checkpoint.config import CheckpointConfig
from checkpoint.sealing.admissions import Admissions
from checkpoint.sealing.format.charter import machine_code
from checkpoint.sealing.format.keys import PublicKey
from checkpoint.sealing.migrations.charters import signed_charters
from checkpoint.storage.store import Store
from orchestrator.club.formats.charters import with_charter
from orchestrator.club.log import changes as log
from orchestrator.club.log.changes import Intention
from orchestrator.club.log.proposals import changes_between
from orchestrator.club.log.state import ClubState


class EarlierRequest(NamedTuple):
    """What has waited for consent in version 0.6.0."""

    intention: Intention
    code: str
    """The code by which people have known the request."""
    signers: set[PublicKey]
    """The keys of those who had agreed."""


def waiting_requests(store: Store, state: ClubState) -> Iterator[EarlierRequest]:
    """Yield those that no entry has settled. They lapse like any other. Raises StoreError."""
    if state.entry >= mailbox.LIFETIME:
        return
    earlier = [one for one in state.charters if not one.entry]
    found = [
        EarlierRequest(Intention(changes), proposal.code, proposal.signers)
        for proposal in signed_charters(store, earlier[0].training)
        if proposal.amends(earlier[-1]) and (changes := changes_between(earlier, proposal))
    ]
    admissions = Admissions(with_charter(CheckpointConfig(), earlier))
    admissions.read_approvals(store)
    for one in admissions.approvals.found:
        if not any(machine_code(seat.key) == one.code and one.layers <= seat.layers for seat in state.charter.seats):
            admit = log.Admit(one.code, one.name, one.person, one.spans)
            found.append(EarlierRequest(Intention((admit,)), one.code, {PublicKey.parse(one.trustee)}))
    yield from (one for one in found if state.outcome(one.intention.digest) is None)
