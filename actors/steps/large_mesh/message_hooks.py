"""Anybody may send envelopes: `Forwarder` checks the signature of their author."""

from __future__ import annotations

from actors.steps.consensus.schema import Message
from actors.steps.large_mesh.messages import Arrived, Relayed, Spread
from actors.steps.sender_rules import Rule

RULES: dict[type[Message], Rule | None] = {Relayed: None, Spread: None, Arrived: None}
