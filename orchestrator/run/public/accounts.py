"""`public.accounts`: who may contribute, if not everybody.

A plug-in is an entry point in the group `tessera.accounts`. It is called once with its argument, and returns an
`AccountCheck`. The door calls that for each request, so it has to answer at once, for example from a cache.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Callable
from pathlib import Path

from orchestrator.config.run_config import ConfigError
from orchestrator.run.public.door import folded
from sharding.parts import PartError, load_part

log = logging.getLogger("tessera.door")
AccountCheck = Callable[[str, str], str]
"""Takes a public name, and the account's public key in hex, which the machine has proven to have. Returns why it may
not contribute, or an empty text."""
_KEY = re.compile(r"[0-9a-f]{64}")


def account_check(setting: str) -> AccountCheck:
    """Return the check that `public.accounts` names. Raises ConfigError."""
    name, _, argument = setting.partition(":")
    if not setting:
        return lambda name, key: ""
    if name == "list":
        return AccountList(Path(argument).expanduser())
    try:
        check: AccountCheck = load_part("account", name)(argument)
    except PartError as error:
        raise ConfigError(f"public.accounts: {error}") from None
    return check


class AccountList:
    """A text file with a name, a key or both on each line. It is read again when it changes.

    A name without a key belongs to the first account that is admitted with it. `#` begins a comment.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._version: object = None
        self._listed: set[tuple[str, str]] = set()
        try:
            self._read()
        except (OSError, ValueError) as error:
            why = error.strerror if isinstance(error, OSError) else error
            raise ConfigError(f"public.accounts: {path} cannot be used: {why}.") from None

    def __call__(self, name: str, key: str) -> str:
        """Return why an account is not listed; empty if it is."""
        try:
            self._read()
        except (OSError, ValueError) as error:
            log.warning("The list of accounts stays as it was, since %s cannot be used: %s", self._path, error)
        if self._listed & {(folded(name), key), (folded(name), ""), ("", key)}:
            return ""
        return f"it takes only listed accounts. Send its owner your name and key: {name} {key}"

    def _read(self) -> None:
        found = self._path.stat()
        if (version := (found.st_mtime_ns, found.st_size)) == self._version:
            return
        self._version = version
        data = self._path.read_bytes()
        text = data.decode("utf-16" if data[:2] in (b"\xff\xfe", b"\xfe\xff") else "utf-8-sig")
        listed = set()
        for number, line in enumerate(text.splitlines(), 1):
            words = [folded(word) for word in re.split(r"[\s,;\"]+", line.partition("#")[0]) if word]
            keys = [word for word in words if _KEY.fullmatch(word)]
            names = [word for word in words if word not in keys]
            if len(keys) > 1 or len(names) > 1:
                raise ValueError(f"line {number} has more than one name and one key")
            if words:
                listed.add(("".join(names), "".join(keys)))
        self._listed = listed
