"""Counts the tokens that this process has seen others compute, and signs the pages that have changed."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

from actors.inference.serving.requests import RouteEnded
from actors.interface.tallies import MAX_ACCOUNT, MAX_TEXT, PAGE_ROWS, Row, Tally, Witness

# Of one process. After the first number, further API keys are counted together; after the second, nothing new is.
NAMED_ROWS = 1 << 14
MAX_ROWS = 1 << 15

OTHER_KEYS = "(others)"


class OwnTallies:
    """The totals of one process.

    Args:
        me: its peer id.
        process: random; another one after each restart.
        sign: returns the signature of a tally.
    """

    def __init__(self, me: str, process: str, sign: Callable[[Tally], bytes]) -> None:
        self._me = me
        self._process = process
        self._sign = sign
        self._rows: list[Row] = []
        self._places: dict[Row, int] = {}
        """A row without counts -> its place in `_rows`."""
        self._changed: set[int] = set()
        """Pages."""
        self._number = 0

    def count(self, ended: RouteEnded) -> bool:
        """Count what this participant has seen of a route; return False if there was no room for it."""
        if not (ended.prompt_tokens or ended.new_tokens or ended.repeated_tokens):
            return True
        return False not in [self._add(empty, ended) for empty in self._seen(ended)]

    def _seen(self, ended: RouteEnded) -> Iterator[Row]:
        if ended.stage < 0:
            beside = dict.fromkeys(range(len(ended.route)), Witness.GATEWAY)
        else:
            beside = {ended.stage - 1: Witness.AFTER, ended.stage + 1: Witness.BEFORE}
        for stage, witness in beside.items():
            if 0 <= stage < len(ended.route) and (ended.stage < 0 or ended.route[stage] != self._me):
                yield Row(witness, ended.entry, ended.account[:MAX_ACCOUNT], ended.route[stage][:MAX_TEXT], stage)

    def _add(self, empty: Row, ended: RouteEnded) -> bool:
        if empty not in self._places and len(self._rows) >= NAMED_ROWS:
            empty = replace(empty, key=OTHER_KEYS)
        if empty not in self._places:
            if len(self._rows) >= MAX_ROWS:
                return False
            self._places[empty] = len(self._rows)
            self._rows.append(empty)
        place = self._places[empty]
        row = self._rows[place]
        self._rows[place] = replace(
            row,
            requests=row.requests + (ended.prompt_tokens > 0),
            prompt_tokens=row.prompt_tokens + ended.prompt_tokens,
            new_tokens=row.new_tokens + ended.new_tokens,
            repeated_tokens=row.repeated_tokens + ended.repeated_tokens,
            cached_tokens=row.cached_tokens + ended.cached_tokens,
        )
        self._changed.add(place // PAGE_ROWS)
        return True

    def news(self) -> list[Tally]:
        """Return the pages that have changed since the last call, signed."""
        pages = sorted(self._changed)
        self._changed = set()
        made = []
        for page in pages:
            self._number += 1
            rows = tuple(self._rows[page * PAGE_ROWS : (page + 1) * PAGE_ROWS])
            tally = Tally(self._me, f"{self._process}-{page}", self._number, rows)
            made.append(replace(tally, signature=self._sign(tally)))
        return made
