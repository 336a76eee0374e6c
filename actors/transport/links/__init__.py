"""Reliable links to peers. `backpressure` admits bytes to a queue; `liveness` decides when a peer is lost."""
