"""`bans.txt`: the accounts that a door refuses. The door writes it, and the lab may edit it while the run trains."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from pathlib import Path

from actors.steps.consensus.contributors import public_name
from orchestrator.environment.output.files import write_atomic
from orchestrator.environment.output.plain_names import visible
from orchestrator.open_run.admission.door import account_id, folded
from orchestrator.open_run.admission.files import edited_text
from orchestrator.open_run.admission.messages import name_error

_LINE = re.compile(r'[\s"]*([^\s,;:"#]*)[\s,;:"]*(.*)')


class BanList:
    """Each line has an account, its key, the first six digits that the page shows, or a name; then any remark.

    `#` begins a comment. The methods raise OSError.

    Args:
        path: of the file, which need not exist.
        notify: called once for each line that bans no account.
    """

    def __init__(self, path: Path, notify: Callable[[str], None]) -> None:
        self._path = path
        self._notify = notify
        self._version: tuple[str, int] | None = None
        """The text that was read last, and the number of names that were known then."""
        self._lines: list[tuple[str, str]] = []
        """Each line, after the account that it bans."""
        self._told: set[str] = set()
        self._accounts: dict[str, str] = {}
        self.names: set[str] = set()
        """The `folded` names in the file that no account has yet."""

    def read(self, known: Mapping[str, str]) -> dict[str, str]:
        """Return account -> remark. `known` has the account of each `folded` name."""
        text = edited_text(self._path)
        if (text, len(known)) != self._version:
            self._version = (text, len(known))
            self._parse(text, known)
        return dict(self._accounts)

    def write(self, bans: Mapping[str, str]) -> None:
        """Replace what `read` has returned last. Comments, and the lines of bans that are the same, stay."""
        same = {account for account, remark in self._accounts.items() if bans.get(account) == remark}
        lines = [line for account, line in self._lines if not account or account in same]
        lines += [f"{account} {remark}".rstrip() for account, remark in bans.items() if account not in same]
        write_atomic(self._path, "".join(f"{line}\n" for line in lines))

    def _parse(self, text: str, known: Mapping[str, str]) -> None:
        self._lines = []
        self._accounts = {}
        self.names = set()
        told = self._told
        self._told = set()
        for number, line in enumerate(text.splitlines(), 1):
            found = _LINE.match(line)
            assert found is not None
            word = folded(public_name(found[1]))
            account, problem = self._account(word, known) if word else ("", "")
            self._lines.append((account, line))
            if account:
                self._accounts[account] = found[2].strip()
                following = folded(re.split(r'[\s,;"]', found[2].strip())[0])
                if known.get(following, account) != account:
                    problem = "bans only the first of its names. Give each one a line"
            if problem:
                self._told.add(line)
                if line not in told:
                    self._notify(f"Line {number} of {self._path} ({visible(found[1][:70])}) {problem}.")

    def _account(self, word: str, known: Mapping[str, str]) -> tuple[str, str]:
        """Return the account that a word names, or else what is wrong with it."""
        if word in known and not re.fullmatch("[0-9a-f]{6,}", word):
            return known[word], ""
        if re.fullmatch("[0-9a-f]{16}", word):
            return word, ""
        if re.fullmatch("[0-9a-f]{64}", word):
            return account_id(word), ""
        if re.fullmatch("[0-9a-f]{6,15}", word):
            # Somebody may have chosen another's digits as a name.
            matches = {account for name, account in known.items() if account.startswith(word) or name == word}
            if len(matches) == 1:
                return matches.pop(), ""
            if matches:
                return "", "bans nobody, since several accounts match it. Give all 16 digits, which run.json has"
        if name_error(word):
            return "", "bans nobody, since it is neither an account nor a name"
        self.names.add(word)
        return "", "matches no account that this site has admitted. It refuses that name from now on"
