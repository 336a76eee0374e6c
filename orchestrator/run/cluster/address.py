"""The form of a Ray cluster's address. Checking it needs neither Ray nor a network."""

from __future__ import annotations

from actors.transport.connections.address import split_address
from orchestrator.config.run_config import ConfigError


class ClusterUnreachableError(ConfigError):
    """There is no Ray cluster at an address, or it refuses this process. Nothing of a run has been started."""


def host_and_port(address: str, source: str) -> tuple[str, int]:
    """Split the address of a cluster's head. `source` says where it comes from. Raises ClusterUnreachableError."""
    scheme, is_url, _ = address.lower().partition("://")
    if is_url and scheme in ("http", "https", "ray"):
        service = "Ray Client" if scheme == "ray" else "Ray's dashboard, to which `ray job submit` sends jobs"
        remove = "Unset RAY_ADDRESS" if source == "RAY_ADDRESS" else "Leave it out"
        raise ClusterUnreachableError(
            f"{address} ({source}) is the address of {service}. {remove} for this command. The address of a head "
            "must be host:port. Ray's port is usually 6379."
        )
    try:
        return split_address(address)
    except ValueError:
        raise ClusterUnreachableError(f"{address} ({source}) must be host:port. Ray's port is usually 6379.") from None
