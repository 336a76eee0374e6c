"""Reliable links to peers. `outbox` admits bytes to a queue; `liveness` decides when a peer is lost."""
