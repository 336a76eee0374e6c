"""The interface of a kind of round, and what both kinds have in common."""
