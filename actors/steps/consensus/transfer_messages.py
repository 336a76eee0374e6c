"""Requests for the parts of a decision that its head only names."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.schema.message import Message


@dataclass(frozen=True)
class RosterRequest(Message):
    """Asks for the page of a roster that begins at this byte."""

    after_end = is_direct = True

    digest: bytes
    offset: int


@dataclass(frozen=True)
class RosterPage(Message):
    """The answer; empty if the sender does not have the roster."""

    after_end = True

    digest: bytes
    offset: int
    data: bytes


@dataclass(frozen=True)
class DetailsRequest(Message):
    """From a participant that keeps the report, to a voter: asks for the details of a commit."""

    after_end = is_direct = True

    slot: int


@dataclass(frozen=True)
class DetailsAnswer(Message):
    """The answer, as `Details.packed`; empty if the sender does not have them."""

    after_end = True

    slot: int
    packed: bytes
