"""The leader of a slot, its election, and whether a quorum can be reached. Its work is in `rounds/`."""
