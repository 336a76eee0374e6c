"""A proven decision as compressed bytes, for files and for other processes."""

from __future__ import annotations

import zlib
from dataclasses import replace

import msgpack

from actors.steps.consensus.proof import ProvenDecision
from actors.transport.wire.errors import WireError
from actors.transport.wire.fields import Budget, converter_for
from actors.unpacking import unpack_untrusted
from checkpoint.format.strict_json import MalformedError

MAX_DECISION_BYTES = 16 << 20
MAX_ENTRIES = 1 << 20
_CONVERTER = converter_for(ProvenDecision)


def packed(proven: ProvenDecision, *, details: bool = False) -> bytes:
    """Return a decision with its roster and its proof. Trustees need no `details` of its step."""
    short = proven if details else replace(proven, decision=proven.decision.without_details())
    return zlib.compress(msgpack.packb(_CONVERTER.pack(short, Budget(MAX_ENTRIES))))


def unpacked(data: bytes, *, allows_head: bool = False) -> ProvenDecision:
    """Decode what `packed` has returned. Raises MalformedError.

    A *head* is a decision without the fields that grow, such as its members. It is refused unless the caller can
    complete it (`allows_head`).
    """
    try:
        plain = unpack_untrusted(zlib.decompressobj().decompress(data, MAX_DECISION_BYTES), strict_map_key=False)
        proven: ProvenDecision = _CONVERTER.unpack(plain, Budget(MAX_ENTRIES))
    except ValueError, TypeError, zlib.error, msgpack.exceptions.UnpackException, WireError:
        raise MalformedError("it has no decision") from None
    # A head has the signatures of the whole decision, but would lead to an empty view.
    if proven.decision.thin is not None and not allows_head:
        raise MalformedError("its decision lacks the members")
    return proven
