"""What the parts of the membership protocol share: signed statements, messages, timing, the member table."""
