"""State and averages in hashed chunks, from replicas to one that is behind."""
