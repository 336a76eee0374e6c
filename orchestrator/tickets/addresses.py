"""Where participants with tickets listen, and what they advertise, by the config and the invitation."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from actors.interface.config import MeshConfig
from actors.interface.listen_address import AUTO, NOWHERE, ListenAddress
from actors.membership.view import Member
from actors.transport.connections.address import (
    check_reachable,
    is_loopback,
    join_address,
    split_address,
    split_optional_port,
)
from orchestrator.config.run_config import ConfigError


def configured_address(mesh: MeshConfig) -> ListenAddress:
    """Return where the only participant of a site listens, if `mesh.listen` has its host and its port."""
    host, port = split_address(mesh.listen)
    if mesh.advertise in (AUTO, NOWHERE):
        return ListenAddress(host, port, mesh.advertise)
    advertised_host, advertised_port = split_optional_port(mesh.advertise)
    return ListenAddress(host, port, advertised_host, advertised_port or port)


def invited_address(mesh: MeshConfig, member: Member, members: Sequence[Member], *, alone: bool) -> ListenAddress:
    """Return where an invited participant listens: as set in the config, else as its invitation requires.

    Its site may be behind a router, so the invited address need not exist on its machine: all interfaces are bound.

    Args:
        mesh: the config's section.
        member: the participant.
        members: all invited ones.
        alone: whether it is the only one at this site. Only then can a setting choose its port.

    Raises ConfigError.
    """
    advertised_host, advertised_port = split_address(member.address)
    host = advertised_host if is_loopback(advertised_host) else "::" if ":" in advertised_host else "0.0.0.0"
    host, port = _setting("listen", mesh.listen, host, advertised_port, alone=alone)
    if mesh.advertise == NOWHERE:
        return ListenAddress(host, port, NOWHERE)
    advertised = _setting("advertise", mesh.advertise, advertised_host, advertised_port, alone=alone)
    others = [split_address(other.address)[0] for other in members if other != member]
    try:
        check_reachable([advertised[0], *others])
    except ValueError as error:
        raise ConfigError(f"mesh.advertise: {error}.") from None
    return ListenAddress(host, port, *advertised)


def _setting(key: str, value: str, host: str, port: int, *, alone: bool) -> tuple[str, int]:
    """Return host and port of a setting, completed from the invitation."""
    if value == AUTO:
        return host, port
    set_host, set_port = split_optional_port(value)
    if set_port is not None and not alone:
        raise ConfigError(
            f"mesh.{key}={value} sets the port of one participant, but several run at this site. Leave the port out, "
            "or select one with mesh.participants."
        )
    return set_host, set_port or port


def checked_addresses(addresses: Sequence[str]) -> list[str]:
    """Return the addresses in their usual form. Raises ValueError for one that is malformed, useless or repeated."""
    places = [split_address(address) for address in addresses]
    check_reachable(host for host, _ in places)
    usual = [join_address(*place) for place in places]
    repeated = [address for address, count in Counter(usual).items() if count > 1]
    if repeated:
        raise ValueError(f"{repeated[0]} is given to more than one participant")
    return usual
