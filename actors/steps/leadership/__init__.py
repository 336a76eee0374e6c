"""The leader of a slot: its phases, its orders, its election, and whether a quorum can be reached."""
