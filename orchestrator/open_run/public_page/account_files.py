"""Keeps accounts and forfeits that have stopped changing out of `state.json`, which is uploaded with every update.

Once many have changed, they move into a numbered file, which is not written again. A later file overrides an earlier
one, and `state.json` overrides all of them.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from pydantic import TypeAdapter

from orchestrator.open_run.public_page.folder import PageFolder
from orchestrator.open_run.public_page.standings import Account, Standings

MAX_RECENT = 2000
"""The most entries in `state.json`. It exceeds the members of a run, whose accounts change with every round."""


@dataclass
class AccountChanges:
    """The entries that differ from those in the earlier files."""

    accounts: dict[str, Account] = field(default_factory=dict)
    forfeits: dict[str, tuple[int, str] | None] = field(default_factory=dict)
    """`start/peer id` -> its value in `Start.forfeits`; None after a pardon."""


_CHANGES = TypeAdapter(AccountChanges)


def accounts_name(number: int) -> str:
    """Return the file with this number. They count from 0."""
    return f"accounts/{number:05d}.json"


class AccountFiles:
    """The first `count` files of a page. Raises ValueError if one is missing or damaged, and StoreError."""

    def __init__(self, folder: PageFolder, count: int) -> None:
        self._folder = folder
        self._filed = AccountChanges()
        self.count = 0
        for number in range(count):
            self._add(_CHANGES.validate_json(folder.read(accounts_name(number)) or b""))

    def restore(self, standings: Standings, recent: AccountChanges) -> None:
        """Add the entries of the files, and those that `save` has returned, to standings that lack them."""
        for key, account in (self._filed.accounts | recent.accounts).items():
            standings.accounts[key] = replace(account)  # a copy, since the standings change theirs in place
        starts = {start.id: start for start in standings.starts}
        for key, forfeit in (self._filed.forfeits | recent.forfeits).items():
            start_id, _, peer = key.partition("/")
            if forfeit is not None and start_id in starts:
                starts[start_id].forfeits[peer] = forfeit

    def save(self, standings: Standings) -> AccountChanges:
        """Write another file if that is due. Return the entries that no file has."""
        filed = self._filed
        forfeits: dict[str, tuple[int, str] | None] = dict.fromkeys(filed.forfeits)
        for start in standings.starts:
            forfeits.update((f"{start.id}/{peer}", forfeit) for peer, forfeit in start.forfeits.items())
        recent = AccountChanges(
            {
                key: replace(account)
                for key, account in standings.accounts.items()
                if account != filed.accounts.get(key)
            },
            {key: forfeit for key, forfeit in forfeits.items() if forfeit != filed.forfeits.get(key)},
        )
        if len(recent.accounts) + len(recent.forfeits) <= MAX_RECENT:
            return recent
        self._folder.write(accounts_name(self.count), _CHANGES.dump_json(recent))
        self._add(recent)
        return AccountChanges()

    def _add(self, changes: AccountChanges) -> None:
        self._filed.accounts |= changes.accounts
        self._filed.forfeits |= changes.forfeits
        self.count += 1
