"""The limits on a link's parallel TCP streams, and the processor time that sending costs.

The transport enforces the limits, and the planner predicts a link's bandwidth from them. Processor times are those of
one end, scaled to a 2 GHz Xeon; `scripts/bench links` measures them, and benchmarks/studies/slow_links.md has how.
"""

from __future__ import annotations

MAX_STREAMS = 32
"""The most parallel streams in each direction of a link without a relay."""
MAX_RELAYED_STREAMS = 16
"""The most streams in each direction of a link that leads through a `tessera relay`, or was hole-punched with its help.
Each takes one of the relay's places. A link that a participant relays or has introduced has one connection for tensors.
"""
MAX_STREAMS_IN_ALL = 256
"""The most streams of a participant, over all links and both directions. Each takes a thread and a file descriptor."""
WINDOW_BYTES = 2_900_000
"""The bytes that one TCP connection carries per round trip, with the default buffers of Linux."""

CORE_S_PER_GB = 1.4
"""Processor seconds to send or to receive 10**9 bytes of activations. They are spread over the cores."""
SERIAL_CORE_S_PER_GB = 0.15
"""The part of `CORE_S_PER_GB` that holds the GIL."""
CHUNK_CORE_S_PER_GB = 1.8
CHUNK_SERIAL_CORE_S_PER_GB = 0.3
"""The two `CHUNK_` values are the same costs for averaging, whose messages have 1 MiB."""
