"""The tickets of a club, which its host makes from her files."""

from __future__ import annotations

from dataclasses import replace

from actors.transport.security.identity import DAYS, chain_as_der
from actors.transport.security.succession import Succession
from actors.transport.security.vouchers import Voucher
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.moved_relay import MovedRelay
from orchestrator.club.folder.stored_state import standing_of
from orchestrator.club.formats.tickets import HOSTED
from orchestrator.config.invitation import RunData
from orchestrator.tickets.ticket import Ticket


def hosted_ticket(training: Training, name: str, use_by: int, holder: str) -> Ticket:
    """Return a ticket for the machine of this name, which counts for the share of `holder`.

    A club may rest for years, so a ticket that was used by the Unix time `use_by` does not end. The host can revoke it.
    """
    owner = training.owner()
    present = MovedRelay.read(training.folder).applied_to([*training.contacts, *training.further_relays])
    addresses = tuple((training.name, address) for address in present)
    voucher = Voucher.issue(owner, name, training.run_id, DAYS, holder=holder)
    authority = chain_as_der(owner.ca_pem)
    ticket = Ticket(training.run_id, name, HOSTED, RunData("", 0, ""), addresses, authority, voucher, use_by=use_by)
    earlier = Succession.load(training.folder / training.name).authorities
    return replace(ticket, earlier_authorities=earlier, is_late=_have_labs_begun(training))


def _have_labs_begun(training: Training) -> bool:
    club = ClubFolder.at(training.folder)
    if club is None or club.notice.labs is None:
        return False
    return standing_of(club.folder, club.folder / training.name, club.notice).has_history
