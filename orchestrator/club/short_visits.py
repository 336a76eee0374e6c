"""How a short command exchanges the log's mail with the relay and the other members."""

from __future__ import annotations

import contextlib
from collections.abc import Callable

from actors.transport.connections.proxy import use_proxy
from orchestrator.club.duties import Duties
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.remembered import remembered_proxy
from orchestrator.club.log.head import stored_head
from orchestrator.club.network.asking import NETWORK, Network
from orchestrator.club.network.relay_mail import exchange_at_relays
from orchestrator.club.succession import known_addresses
from orchestrator.run.local.join_lock import running_join

MAX_CALLED = 8
"""A short command tries so many addresses of members, all at once."""


def send_mail(club: ClubFolder, say: Callable[[str], None], network: Network = NETWORK) -> int:
    """Take what this person has signed to the others, or leave it at the relay. Return 0."""
    if not _carry_mail(club, network) and running_join(club.folder) is None:
        say("The others hear of it once your own command runs again.")
    return 0


def exchange_mail(club: ClubFolder, network: Network = NETWORK) -> ClubFolder:
    """Return the club with what the others know, as a login node needs it while its lab's job waits."""
    if _carry_mail(club, network):
        return ClubFolder.at(club.folder) or club
    return club


def _carry_mail(club: ClubFolder, network: Network) -> bool:
    """Return whether a relay or a member has answered. A running command visits the members itself."""
    if stored_head(club.folder) is None:
        return False
    is_held = False
    duties = Duties(club, lambda line: None, network=network)
    with contextlib.suppress(ValueError, OSError):  # the mail stays here, and the next command takes it along
        is_held = exchange_at_relays(club, network)
        if not is_held and club.notice.relays and (proxy := remembered_proxy(club.folder)):
            use_proxy(proxy)  # only now, because a login node may not reach the proxy of the compute nodes
            is_held = exchange_at_relays(club, network)
        if running_join(club.folder) is None:
            duties.exchange(known_addresses(club)[:MAX_CALLED])
    return is_held or duties.courier.has_visited
