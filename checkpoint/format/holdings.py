"""Records which layers of the model each participant and each group has ever held.

Whoever collects all stages has the whole model, so a run can limit the share of the layers that anybody receives. A
*key* is a participant's identity, and a *group* is a set of keys that count as one holder. Weights cannot be taken
back, so these records only grow. `sharding.plan.layer_shares` says how layers are numbered.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

MAX_LAYERS = 1 << 14
"""A bound above any model's number of layers. Higher numbers are left out, so that a damaged record cannot fill the
memory."""


@dataclass(frozen=True, order=True)
class Holding:
    """What a key has held as a member of a group."""

    key: str
    """The peer id of the key."""
    group: str
    """The key's group; empty for a key that is in none."""
    spans: tuple[tuple[int, int], ...]
    """The first layer of each range, and one past its last."""

    @staticmethod
    def of(key: str, group: str, layers: Iterable[int]) -> Holding:
        """Return the holding of a key that has these layers. A key that is its own group is in none."""
        spans: list[tuple[int, int]] = []
        for layer in sorted(set(layers)):
            # A layer that directly follows the last span extends it.
            first = spans.pop()[0] if spans and spans[-1][1] == layer else layer
            spans.append((first, layer + 1))
        return Holding(key, "" if group == key else group, tuple(spans))

    @property
    def layers(self) -> frozenset[int]:
        """All its layers."""
        return frozenset(layer for first, stop in self.spans for layer in range(max(0, first), min(stop, MAX_LAYERS)))


class Holdings:
    """The union of records from any sources: decisions, manifests, a trustee's memory. Nothing is ever taken away."""

    def __init__(self, *sources: Iterable[Holding]) -> None:
        self._entries: dict[tuple[str, str], frozenset[int]] = {}
        self._layers: dict[str, frozenset[int]] = {}
        for source in sources:
            for holding in source:
                self.add(holding.key, holding.group, holding.layers)

    def add(self, key: str, group: str, layers: Iterable[int]) -> None:
        """Record that a key of a group has these layers."""
        group = group or key
        added = frozenset(layers)
        self._layers[key] = self.of(key) | added
        self._layers[group] = self.of(group) | added
        self._entries[key, group] = self._entries.get((key, group), frozenset()) | added

    def of(self, *holders: str) -> frozenset[int]:
        """Return the layers that any of these keys and groups has held."""
        return frozenset[int]().union(*(self._layers.get(holder, ()) for holder in holders))

    @property
    def groups(self) -> list[str]:
        """All groups in order. A key that is in none counts as one."""
        return sorted({group for _, group in self._entries})

    @property
    def entries(self) -> tuple[Holding, ...]:
        """The records to store or send, in order."""
        return tuple(sorted(Holding.of(key, group, layers) for (key, group), layers in self._entries.items()))
