"""For `tessera doctor`: whether this machine reaches the relays and the members of the clubs that it is in."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from actors.transport.connections.proxy import use_proxy
from actors.transport.security.identity import Identity
from actors.transport.wire.errors import IdentityError
from orchestrator.club.folder.club_folder import ClubFolder
from orchestrator.club.folder.moved_relay import present_relays
from orchestrator.club.folder.remembered import remembered_proxy
from orchestrator.club.network.relay_check import relay_finding
from orchestrator.club.succession import known_addresses
from orchestrator.config.run_config import RunConfig
from orchestrator.run.doctor.finding import Finding, Level
from orchestrator.run.doctor.greeting import Greeter, greet_all
from orchestrator.run.doctor.path import check_speed, measure_speed


def check_clubs(config: RunConfig) -> Iterator[Finding]:
    """Try the club of the config's `run_id`, or else the one that has changed last, as its command would."""
    try:
        club = ClubFolder.find(config.run_id)
        if club is None:
            return
        identity = Identity.load_or_create(club.folder / club.folder.name)
        relays = present_relays(club)
        use_proxy(config.mesh.proxy or remembered_proxy(club.folder))
    except (OSError, ValueError, IdentityError) as error:
        yield Finding("club", Level.WARNING, f"it cannot be tried: {str(error).rstrip('.')}", "Name one with run_id")
        return
    for relay in relays:
        finding = relay_finding(relay, identity)
        is_needed = bool(config.run_id)  # otherwise the club may be long over
        yield finding if is_needed or finding.level is Level.GOOD else replace(finding, level=Level.WARNING)
    greeter = Greeter(identity, club.notice.run_id, club.folder.name)
    found = greet_all(greeter, known_addresses(club))
    answering = [one for one in found if one.level is Level.GOOD]
    for one in answering:
        yield replace(one, about=f"member at {one.about}")
    if answering:
        yield from check_speed(measure_speed(greeter, [one.about for one in answering]))
        return
    causes = "; ".join(f"{one.about}: {one.text}" for one in found if one.about not in relays)
    text = f"no member of {club.notice.run_id} answers now{f' ({causes})' if causes else ''}"
    yield Finding("members", Level.WARNING, text, "That is normal while their jobs are queued, or their machines off")
