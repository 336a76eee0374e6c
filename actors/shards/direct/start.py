"""Sets up the direct links of a shard's process: `prepare_backends` before the engine is built, `start_links` after."""

from __future__ import annotations

import os

import psutil

from actors.interface.spec import MIN_TIMEOUT_S, ParticipantSpec
from actors.shards.direct.carriers import PROCESS_SETTINGS
from actors.shards.direct.links import RankLinks, RankSettings
from actors.shards.direct.rank import DirectRank
from actors.steps.shared.endpoints import Endpoint
from actors.transport.connections.address import is_loopback
from sharding.engine.engine import StageEngine
from sharding.optimizers.host_kernels import prepare_updates

TRANSFER_TIMEOUTS = 0.5
"""A transfer's deadline is shorter than those of the protocol, so that its report names the right peer."""


def prepare_backends(host: str) -> str:
    """Let NCCL use the interface with this address, unless the user has named any. Return the user's for Gloo.

    Left to itself, NCCL might choose one that the other nodes cannot reach, or that the internet can.
    """
    os.environ.update(PROCESS_SETTINGS)
    if is_loopback(host):
        return ""
    for name, addresses in psutil.net_if_addrs().items():
        if any(address.address == host for address in addresses):
            os.environ.setdefault("NCCL_SOCKET_IFNAME", f"={name}")
    return os.environ.get("GLOO_SOCKET_IFNAME", "")


def start_links(
    spec: ParticipantSpec, rank: int, engine: StageEngine, endpoint: Endpoint, gloo_interfaces: str
) -> DirectRank:
    """Listen for the ranks of other participants. Raises OSError."""
    assert spec.direct is not None
    if engine.device not in ("cpu", "cuda"):
        raise OSError(f"torch cannot send from the device {engine.device}")
    prepare_updates(engine.device, engine.gradient_length)
    timeout_s = TRANSFER_TIMEOUTS * MIN_TIMEOUT_S[spec.mesh.profile]
    access = spec.direct
    settings = RankSettings(access.host, endpoint.secret, access.peer_id, engine.device, timeout_s, gloo_interfaces)
    return DirectRank(spec, rank, engine, RankLinks(settings), endpoint.id)
