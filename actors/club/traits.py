"""What a club's participant says in `MeshStatus.traits`."""

MEMBERS_RETURN = "members_return"
"""Members switch off and come back. It is also a key of `tessera status --json`."""
