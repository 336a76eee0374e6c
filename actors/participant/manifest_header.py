"""Defines the header of a checkpoint's manifest, and lets the members of a club agree on it before any writes it.

A shared store keeps the first manifest. A club's members each write to their own disk, so two of them can complete
one checkpoint. There, whoever finalizes stage 0 sends the header with its receipt, and every writer uses that one:
the same receipts then give the same bytes, whatever a writer's clock, settings and newest decision are.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from actors.interface.spec import ParticipantSpec
from checkpoint.format.manifest import MAX_CONFIG_CHARACTERS
from checkpoint.format.strict_json import Fields, JsonObject

HEADER = "header"


@dataclass(frozen=True)
class ManifestHeader:
    """The fields of a `Manifest` that depend on who writes it, and when."""

    created: int
    config: str
    protocol: JsonObject
    layout: JsonObject

    @classmethod
    def of(cls, spec: ParticipantSpec, protocol: Mapping[str, Any], now: float) -> ManifestHeader:
        """Return the header that a participant would write by itself. `now`: seconds since 1970."""
        layout = {
            "stages": spec.layout.stages,
            "zero_stage": spec.local.zero_stage,
            "local_data_parallel": spec.local.data_parallel,
            "local_tensor_parallel": spec.local.tensor_parallel,
        }
        if spec.local.expert_parallel > 1:
            layout["local_expert_parallel"] = spec.local.expert_parallel
        if spec.local.context_parallel > 1:
            layout["local_context_parallel"] = spec.local.context_parallel
        return cls(int(now), spec.shareable_config_text or spec.config_text, dict(protocol), layout)

    def attached_to(self, receipt: bytes) -> bytes:
        """Return the receipt of stage 0 with this header."""
        return json.dumps(json.loads(receipt) | {HEADER: asdict(self)}).encode()


def split_header(receipts: Sequence[bytes]) -> tuple[ManifestHeader | None, Sequence[bytes]]:
    """Return the header in the receipts of all stages, if there is one, and the receipts without it.

    Raises ValueError if it is malformed.
    """
    first = json.loads(receipts[0]) if receipts else None
    if not isinstance(first, dict) or HEADER not in first:
        return None, receipts
    fields = Fields(first.pop(HEADER), "the header of the manifest")
    header = ManifestHeader(
        created=fields.integer("created", 0, 1 << 40),
        config=fields.text("config", MAX_CONFIG_CHARACTERS),
        protocol=fields.object("protocol"),
        layout=fields.object("layout"),
    )
    fields.done()
    return header, [json.dumps(first).encode(), *receipts[1:]]
