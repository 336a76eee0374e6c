"""Messages about serving records, API keys and the tokenizer. Senders repeat what is lost."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from actors.inference.accounting.key_list import KeyList
from actors.interface.tallies import Tally
from actors.steps.consensus.schema import Channel


class AccountingMessage:
    """The base of all of them. The step protocol never sees them."""

    channel: ClassVar[Channel] = Channel.CONTROL


@dataclass(frozen=True)
class TallySigned(AccountingMessage):
    """A page of the sender's own totals."""

    tally: Tally


@dataclass(frozen=True)
class TallyTaken(AccountingMessage):
    """The sender needs this page again only with a higher number."""

    page: str
    number: int


@dataclass(frozen=True)
class KeysWanted(AccountingMessage):
    """The sender wants each list of keys with a higher number than this, for some time."""

    number: int


@dataclass(frozen=True)
class KeysSigned(AccountingMessage):
    """The newest list of keys that the sender knows."""

    keys: KeyList


@dataclass(frozen=True)
class VocabularyWanted(AccountingMessage):
    """The sender has a gateway, and asks for an offer of the receiver's packed tokenizer."""


@dataclass(frozen=True)
class VocabularyOffer(AccountingMessage):
    """Answers `VocabularyWanted`: these bytes can be fetched here."""

    digest: bytes
    size: int
    """0 if the sender has none."""
