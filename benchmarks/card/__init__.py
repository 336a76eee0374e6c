"""What a microbatch asks of a card: counts at the real size, and times on a processor."""
