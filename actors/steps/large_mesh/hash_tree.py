"""A Merkle tree, so that one signature covers a message for each member.

Whoever has a range of its leaves with their proof can prove each part of that range. So an envelope can be divided on
its way, and each part stays signed; see `envelopes.py`.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

SIZE = 16
"""Bytes of a hash. Only second preimages matter: an author gains nothing from a collision, as it can sign anything."""


def _hash(kind: bytes, data: bytes) -> bytes:
    return hashlib.blake2b(kind + data, digest_size=SIZE).digest()


class HashTree:
    """The part of a tree that lies above a range of leaves. Raises ValueError if the proof has another length.

    Args:
        count: of all leaves.
        first: place of the known ones.
        leaves: the known ones. Without any, the proof is the root.
        proof: as `proof` has returned it for them.
    """

    def __init__(self, count: int, first: int, leaves: Sequence[bytes], proof: bytes = b"") -> None:
        self._levels: list[tuple[int, list[bytes]]] = []
        """The levels from the leaves upwards, each with the place of the first known node, and the known ones with
        their siblings."""
        if not 0 <= first <= count - len(leaves):
            raise ValueError("the leaves are not among those of the tree")
        self.root = proof
        if not leaves:
            return
        nodes = [_hash(b"\0", leaf) for leaf in leaves]
        used = 0
        while count > 1:
            if first % 2:
                nodes = [proof[used : used + SIZE], *nodes]
                first = first - 1
                used = used + SIZE
            if len(nodes) % 2 and first + len(nodes) < count:
                nodes = [*nodes, proof[used : used + SIZE]]
                used = used + SIZE
            self._levels.append((first, nodes))
            nodes = [_hash(b"\1", b"".join(nodes[at : at + 2])) for at in range(0, len(nodes), 2)]
            first = first // 2
            count = (count + 1) // 2
        if used != len(proof):
            raise ValueError("the proof does not fit the leaves")
        self.root = nodes[0]

    def proof(self, start: int, stop: int) -> bytes:
        """Return the hashes that lead from these known leaves to the root."""
        if start == stop:
            return self.root
        found = []
        for first, nodes in self._levels:
            if start % 2:
                found.append(nodes[start - 1 - first])
            if stop % 2 and stop - first < len(nodes):
                found.append(nodes[stop - first])
            start = start // 2
            stop = (stop + 1) // 2
        return b"".join(found)
