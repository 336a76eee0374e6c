"""Requests for the details of a decision, which its head only names."""

from __future__ import annotations

from dataclasses import dataclass

from actors.steps.schema.message import Message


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
