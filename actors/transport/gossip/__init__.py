"""Best-effort links for gossip messages."""
