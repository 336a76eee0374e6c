"""The roles of a member in a slot: it leads or follows, votes, takes decisions, and in the end leaves."""
