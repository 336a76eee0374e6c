"""What each key and group has really received. It reads no decision, and shares no code with the protocol's rules."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence


class ShareObserver:
    """Follows one training through all its runs.

    Args:
        sizes: parameters of each layer.
        limit: share of them that a key or group may have.
    """

    def __init__(self, sizes: Sequence[int], limit: float) -> None:
        self._sizes = sizes
        self._limit = limit
        self._received: defaultdict[str, set[int]] = defaultdict(set)
        self._founded: defaultdict[str, set[int]] = defaultdict(set)
        """Holder -> the layers that the owner has given it at the start of the present run."""
        self._founded_before: defaultdict[str, set[int]] = defaultdict(set)
        self.seen: Counter[str] = Counter()
        """How layers were received -> how often."""

    def begin_run(self) -> None:
        """What the owner has given to the last run's founders is no permission in the next one."""
        for holder, layers in self._founded.items():
            self._founded_before[holder] |= layers
        self._founded.clear()

    def founds(self, key: str, group: str, layers: Iterable[int]) -> None:
        """The owner gives these layers to a founder, whatever its share."""
        given = set(layers)
        self._founded[key] |= given
        self._founded[group] |= given

    def receives(self, key: str, group: str, layers: Iterable[int], how: str, *, resumes: bool = False) -> str:
        """Record that a key gets layers; return what is wrong with that, empty if nothing is.

        resumes: these are keys for a checkpoint of an earlier run, of which a founder gets no more than others.
        """
        given = set(layers)
        founded = self._founded_before if resumes else self._founded
        self.seen[how] += 1
        for holder in (key, group):
            held = self._received[holder]
            if given <= held:
                continue
            is_founded = given - held <= founded[holder]
            held |= given
            share = sum(self._sizes[layer] for layer in held) / sum(self._sizes)
            self.seen["a holder with layers of several stages"] += len(held) > len(given)
            if share > self._limit + 1e-9 and not is_founded:
                return f"{holder} has layers {sorted(held)}, {share:.0%} of the model, after {how} for {key}"
        return ""
