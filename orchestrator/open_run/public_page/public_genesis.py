"""The genesis of a start, as a public page has it.

Votes name the hash of all settings. But those of a resumed run have the sources of a changed mix, which are the lab's
folders or buckets. Such settings are published without places, beside their real hash, and the owner signs both.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from actors.transport.security.identity import Owner
from orchestrator.ledger.ledger_index import FORMAT
from orchestrator.telemetry.records.genesis import Genesis, LedgerError


@dataclass(frozen=True)
class _Abridged(Genesis):
    real_hash: str

    @property
    def config_hash(self) -> str:
        return self.real_hash

    @property
    def text(self) -> bytes:
        """What the owner signs."""
        lines = ("tessera/page-settings/1", self.signature, self.real_hash, json.dumps(self.settings, sort_keys=True))
        return "\n".join(lines).encode()


def genesis_file(genesis: Genesis, owner: Owner) -> bytes:
    """Return the content of a start's file."""
    line: dict[str, Any] = {"format": FORMAT, "genesis": genesis.to_dict()}
    settings = _without_places(genesis.settings)
    if settings != genesis.settings:
        abridged = _Abridged(**vars(replace(genesis, settings=settings)), real_hash=genesis.config_hash)
        line["genesis"]["settings"] = settings
        line["withheld"] = [abridged.real_hash, owner.sign(abridged.text).hex()]
    return json.dumps(line).encode()


def _without_places(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out each setting with a path or a URL. No count needs one."""
    return {
        section: {name: value for name, value in values.items() if "/" not in json.dumps(value)}
        for section, values in settings.items()
    }


def read_genesis(data: bytes, name: str) -> Genesis:
    """Return the genesis in a start's file, which its owner has signed. Raises LedgerError."""
    try:
        line = dict(json.loads(data))
        real_hash, signature = map(str, line.get("withheld", ("", "")))
    except ValueError, TypeError, RecursionError:
        raise LedgerError(f"{name} is damaged.") from None
    if line.get("format") != FORMAT:
        raise LedgerError(f"{name} has a format that this Tessera does not read. Install the run's release.")
    genesis = Genesis.from_dict(line.get("genesis"))
    genesis.check()
    if not real_hash:
        return genesis
    abridged = _Abridged(**vars(genesis), real_hash=real_hash)
    if not genesis.owner_signed(abridged.text, signature):
        raise LedgerError(f"The run's owner has not signed the settings in {name}.")
    return abridged
