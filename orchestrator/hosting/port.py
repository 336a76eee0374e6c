"""The host's one port, and the addresses at which friends reach it."""

from __future__ import annotations

import contextlib
import ipaddress
import os
import socket
from collections.abc import Callable, Iterator
from dataclasses import replace

from actors.discovery.port_mapping import mapped_port, outside_host
from actors.interface.config import MeshConfig
from actors.interface.listen_address import AUTO
from actors.transport.connections.address import check_reachable, is_loopback, join_address, split_optional_port
from actors.transport.connections.sockets import lan_host
from orchestrator.config.run_config import ConfigError
from orchestrator.hosting.training import Training

HOME_NETWORKS = tuple(map(ipaddress.ip_network, ("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10")))


def with_port(training: Training, mesh: MeshConfig, port: int, address: str) -> Training:
    """Return the training with the port and the address that a command names. Raises ConfigError."""
    address = address or ("" if mesh.advertise == AUTO else mesh.advertise) or training.address
    try:
        check_reachable([split_optional_port(address)[0]] if address else [])
    except ValueError as error:
        raise ConfigError(f"--address: {error}.") from None
    if not 0 <= port < 1 << 16:
        raise ConfigError(f"--port {port} has to be from 1 to 65535.")
    return replace(training, port=port or split_optional_port(mesh.listen)[1] or training.port, address=address)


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
    bound, port = bound_host(training, mesh), training.port
    _check_free(training, bound)
    near = bound if bound not in ("0.0.0.0", "::") else lan_host() or "127.0.0.1"
    host, outside = split_optional_port(training.address) if training.address else ("", None)
    with contextlib.ExitStack() as mapping:
        if mesh.map_port:
            try:
                given = mapping.enter_context(mapped_port(port))
                host, outside = host or outside_host() or "", outside or given
            except OSError as error:
                say(f"The router does not forward port {port} on request ({error}). Forward it in its settings.")
        first = join_address(host, outside or port) if host else join_address(near, port)
        if _is_at_home(host or near):
            say(
                f"Only machines in the same network or VPN reach {first}. For friends elsewhere, forward port {port} "
                "in your router and name its address with --address, or let mesh.map_port=true ask the router."
            )
        yield tuple(dict.fromkeys([first] if is_loopback(near) else [first, join_address(near, port)]))


def _check_free(training: Training, host: str) -> None:
    try:
        socket.create_server((host, training.port), family=socket.AF_INET6 if ":" in host else socket.AF_INET).close()
    except OSError as error:
        why = os.strerror(error.errno) if error.errno and error.errno > 0 else error.strerror
        other = "your tickets name this port" if training.invited() else "or choose another one with --port"
        raise ConfigError(
            f"This machine cannot listen at {join_address(host, training.port)} ({why}): end the program that uses "
            f"the port, {'because ' * bool(training.invited())}{other}."
        ) from None


def _is_at_home(host: str) -> bool:
    try:
        return any(ipaddress.ip_address(host) in network for network in HOME_NETWORKS)
    except ValueError:  # a name
        return False
