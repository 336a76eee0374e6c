"""The host's one port, and the addresses at which members reach it."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, replace

from actors.interface.config import MeshConfig
from actors.interface.listen_address import AUTO, NOWHERE
from actors.nat.port_mapping import mapped_port, outside_host
from actors.nat.tunnel.client import attached, described
from actors.nat.tunnel.protocol import DEFAULT_PORT as RELAY_PORT
from actors.nat.tunnel.relay_pass import RelayPass
from actors.transport.connections.address import check_reachable, is_loopback, join_address, split_optional_port
from actors.transport.connections.sockets import lan_host
from actors.transport.security.identity import Identity
from orchestrator.club.folder.host_record import Training
from orchestrator.club.folder.moved_relay import MovedRelay
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.shared_home import Place

HOME_NETWORKS = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")))
USE_A_RELAY = (
    "add --relay with the address of a server or a member's machine that has an open port, and run there what this "
    "command then prints"
)
SILENT_S = 300.0
"""If nobody with a ticket has come for this long, the host hears that its port may be closed."""


def with_port(training: Training, mesh: MeshConfig, port: int, address: str, relay: str = "") -> Training:
    """Return the training with the port and the address or relay that a command names. Raises ConfigError."""
    is_named = bool(address or relay)
    if not is_named:
        address = "" if mesh.advertise in (AUTO, NOWHERE) else mesh.advertise
        relay = mesh.relay
        if mesh.advertise == NOWHERE and not (relay or training.address):
            raise ConfigError(
                f"With mesh.advertise={NOWHERE}, nobody could reach this host. Leave it out, or {USE_A_RELAY}."
            )
    if address and relay:
        raise ConfigError("Name either --address or --relay, not both: members connect to one of them.")
    is_relayed = bool(relay) or (training.is_relayed and not address)
    if address := relay or address or training.address:
        with_relays_port = checked_relay(address, "--relay" if is_relayed else "--address")
        address = with_relays_port if is_relayed else address
    if is_relayed and not is_named:
        (address,) = MovedRelay.read(training.folder).applied_to([address])
    if not 0 <= port < 1 << 16:
        raise ConfigError(f"--port {port} has to be from 1 to 65535.")
    port = port or split_optional_port(mesh.listen)[1] or 0
    training = replace(training, address=address, is_relayed=is_relayed, further_relays=with_ports(mesh.relays))
    if not port and is_relayed and Place.here().job:  # other jobs may have it on this node, and members call the relay
        port = _free_port(bound_host(training, mesh), training.port)
    return replace(training, port=port or training.port)


def checked_relay(address: str, option: str) -> str:
    """Return `host:port` for the value of an option. Raises ConfigError unless others could connect there."""
    try:
        host, port = split_optional_port(address)
        check_reachable([host])
    except ValueError as error:
        raise ConfigError(f"{option}: {error}.") from None
    return join_address(host, port or RELAY_PORT)


def _free_port(host: str, preferred: int) -> int:
    """Return the preferred port if it is free, or else another one; 0 if nothing can listen at the host."""
    for port in (preferred, 0):
        with contextlib.suppress(OSError), _listening(host, port) as listener:
            return int(listener.getsockname()[1])
    return 0


def _listening(host: str, port: int) -> socket.socket:
    return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)


def with_ports(relays: Iterable[str]) -> tuple[str, ...]:
    """Return the `host:port` of each relay."""
    return tuple(join_address(host, port or RELAY_PORT) for host, port in map(split_optional_port, relays))


def bound_host(training: Training, mesh: MeshConfig) -> str:
    """Return the host to bind. A router's address does not exist on this machine, so by default that is all."""
    if mesh.listen != AUTO:
        return split_optional_port(mesh.listen)[0]
    named = split_optional_port(training.address)[0] if training.address else ""
    return named if named and is_loopback(named) else "::" if ":" in named else "0.0.0.0"


@contextlib.contextmanager
def opened_port(training: Training, mesh: MeshConfig, say: Callable[[str], None]) -> Iterator[tuple[str, ...]]:
    """Yield the addresses for tickets, the advertised one first. With `mesh.map_port`, the router forwards the port.

    Raises ConfigError if the port is taken.
    """
    bound = bound_host(training, mesh)
    port = training.port
    _check_free(training, bound)
    near = bound if bound not in ("0.0.0.0", "::") else lan_host() or "127.0.0.1"
    host, outside = split_optional_port(training.address) if training.address else ("", None)
    with contextlib.ExitStack() as mapping:
        router = (outside_host() or "") if mesh.map_port and not training.is_relayed else ""
        for relay in training.relays:
            say(asyncio.run(_relay_state(training, relay)))
        if mesh.map_port and not training.is_relayed:
            try:
                given = mapping.enter_context(mapped_port(port))
                host = host or router
                outside = outside or given
            except OSError as error:
                if not _is_at_home(router):
                    say(f"The router does not forward port {port} on request ({error}). Forward it in its settings.")
        first = join_address(host, outside or port) if host else join_address(near, port)
        if _is_at_home(router):
            say(
                f"The router's own address, {router}, is not public: it is behind another router or a carrier's NAT, "
                f"so forwarding a port in it is not enough. For members elsewhere, {USE_A_RELAY}."
            )
        elif _is_at_home(host or near) and not training.is_relayed:
            say(
                f"Only machines in the same network or VPN reach {first}. For members elsewhere, forward port {port} "
                "in your router and name its address with --address, or let mesh.map_port=true ask the router. "
                f"If you cannot, {USE_A_RELAY}."
            )
        yield tuple(dict.fromkeys([first] if is_loopback(near) else [first, join_address(near, port)]))


async def _relay_state(training: Training, relay: str) -> str:
    """Try the relay, and return whether it works, or else how to start it."""
    identity = training.identity()
    port = split_optional_port(relay)[1]
    try:
        async with attached(relay, identity):
            return f"The members reach this machine through the relay at {relay}."
    except (OSError, ValueError) as error:
        return (
            f"The relay at {relay} cannot be used yet ({described(error)}). Open TCP port {port} of that "
            f"machine, and run this there:\n{relay_line(identity, relay)}"
        )


def relay_line(identity: Identity, relay: str) -> str:
    """Return the command that starts the relay of a member's club at `host:port`."""
    return f"tessera relay {RelayPass.of(identity).issuer} --port {split_optional_port(relay)[1]}"


@dataclass
class SilentPort:
    """Notices that tickets are out and nobody arrives. Without a server outside, nothing else shows a closed port."""

    training: Training
    _since: float | None = None
    _was_reached: bool = False

    def advice(self, now: float, *, awaited: int, present: int) -> str:
        """Take the numbers of guests at a time in seconds, and return what to do, or an empty text."""
        self._was_reached |= present > 0
        if self._was_reached or not awaited or self.training.is_relayed:
            return ""
        self._since = now if self._since is None else self._since
        if now - self._since < SILENT_S:
            return ""
        return (
            f"Nobody has reached this machine yet. If members are trying, check that the router forwards port "
            f"{self.training.port}. Behind a carrier's NAT that cannot work: {USE_A_RELAY}."
        )


def _check_free(training: Training, host: str) -> None:
    try:
        _listening(host, training.port).close()
    except OSError as error:
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        is_in_tickets = bool(training.invited()) and not training.is_relayed  # otherwise members call the relay
        other = "because your tickets name this port" if is_in_tickets else "or choose another one with --port"
        raise ConfigError(
            f"This machine cannot listen at {join_address(host, training.port)} ({why}): end the program that uses "
            f"the port, {other}."
        ) from None


def _is_at_home(host: str) -> bool:
    try:
        return any(ipaddress.ip_address(host) in network for network in HOME_NETWORKS)
    except ValueError:  # a name
        return False
