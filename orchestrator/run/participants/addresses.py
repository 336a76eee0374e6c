"""Where the participants of one Ray cluster listen, and what they advertise."""

from __future__ import annotations

from collections.abc import Iterable

from actors.interface.config import MeshConfig
from actors.interface.listen_address import AUTO, ListenAddress
from actors.transport.connections.address import (
    is_wildcard,
    split_optional_port,
)
from orchestrator.config.run_config import ConfigError


def cluster_address(mesh: MeshConfig) -> ListenAddress:
    """Return where a participant listens that is not invited: one Ray cluster starts all, and each chooses its port."""
    hosts = [value if value == AUTO else split_optional_port(value)[0] for value in (mesh.listen, mesh.advertise)]
    return ListenAddress(hosts[0], advertised_host=hosts[1])


def check_cluster_addresses(mesh: MeshConfig, machines: Iterable[str]) -> None:
    """Check that the config does not give all machines of a Ray cluster the address of one. Raises ConfigError."""
    count = len(set(machines))
    for key, value in (("listen", mesh.listen), ("advertise", mesh.advertise)):
        if count > 1 and value != AUTO and not is_wildcard(split_optional_port(value)[0]):
            raise ConfigError(
                f"mesh.{key}={value} is the address of one machine, but the Ray cluster has {count}. Leave it at auto."
            )
