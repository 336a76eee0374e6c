"""Checks the hello of a peer, without side effects.

A *hello* is the first message of each side after the TLS handshake. TLS has shown that the peer was invited; these
checks add that it speaks the same protocol, belongs to this run and is a member now. Data connections call
`check_hello`. Gossip, which newcomers need in order to join, calls only `check_compatible`.
"""

from __future__ import annotations

from collections.abc import Mapping

from actors.transport.connections.messages import Hello, Refusal
from actors.transport.wire.schema import Lane
from actors.transport.wire.values import Peer

NOT_A_MEMBER = "was invited to this run, but is not a member now: it has not joined yet, has left, or counts as dead"
NOT_READY = "not-ready"
"""The reason for a temporary refusal, as while the members are not known yet. The peer dials again, and no refusal is
counted."""


def needed_version(ours: Hello, theirs: Hello) -> str:
    """Return the version that two peers with different protocols both need. A run never goes back to an older one."""
    newer = ours if ours.protocol > theirs.protocol else theirs
    return newer.software[:32]


def _version(hello: Hello) -> str:
    return f"Tessera {hello.software[:32]} (protocol {hello.protocol})"


def check_compatible(ours: Hello, theirs: Hello, peer_id: str) -> Refusal | None:
    """Return a refusal if the peer has another protocol or belongs to another run, otherwise None."""
    who = f"{theirs.name[:64]!r} ({peer_id[:8]})"
    if ours.protocol != theirs.protocol:
        versions = f"{who} has {_version(theirs)}, {ours.name} has {_version(ours)}"
        return Refusal(
            "wrong-version", f"{versions}. Both need {needed_version(ours, theirs)}: install it, and repeat the command"
        )
    if theirs.run_id != ours.run_id:
        return Refusal("wrong-run", f"{who} belongs to run {theirs.run_id[:64]!r}, {ours.name} to run {ours.run_id!r}")
    return None


def check_hello(
    ours: Hello, theirs: Hello, peer_id: str, own_id: str, members: Mapping[str, Peer] | None, dialled: Lane | None
) -> Refusal | None:
    """Return why a hello is refused, or None.

    Args:
        ours: this participant's hello.
        theirs: the peer's hello.
        peer_id: the identity that TLS verified.
        own_id: this participant's identity.
        members: of the run; None until they are known.
        dialled: the lane for which this participant dialled; None if the peer dialled.
    """
    if (refusal := check_compatible(ours, theirs, peer_id)) is not None:
        return refusal
    who = f"{theirs.name[:64]!r} ({peer_id[:8]})"
    if members is None:
        return Refusal(NOT_READY, f"{ours.name} does not know its members yet")
    if peer_id not in members:
        return Refusal("not-a-member", f"{who} {NOT_A_MEMBER}")
    if dialled is not None and theirs.lane is not dialled:
        return Refusal("wrong-lane", f"{who} answered for the {theirs.lane.name.lower()} lane")
    if peer_id == own_id:
        return Refusal("wrong-identity", f"{who} has the key of {ours.name}")
    return None
