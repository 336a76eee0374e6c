"""What a driver or a gateway asks a participant through `MeshActor.ask`.

The answer is None before the participant has started, and in a run that answers no requests.
"""

from __future__ import annotations

from dataclasses import dataclass

from actors.inference.accounting.key_list import KeyList


@dataclass(frozen=True)
class GetGatewayAccess:
    """Asks for the `GatewayAccess` with which a gateway requests tokens."""

    node: str
    """The id of the gateway's Ray node."""


@dataclass(frozen=True)
class ExchangeAccounts:
    """Gives the driver's API keys and tokenizer, if any. The answer is the `AccountsNews` since `cursor`."""

    cursor: tuple[str, int] = ("", 0)
    keys: KeyList | None = None
    vocabulary: bytes = b""


@dataclass(frozen=True)
class GetApiKeys:
    """Asks for the owner's `KeyList`, which is empty unless its number is above `known`."""

    known: int


@dataclass(frozen=True)
class GetVocabulary:
    """Asks for the packed tokenizer and chat template, which are empty while they are still fetched."""
