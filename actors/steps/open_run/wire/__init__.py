"""What the members of an open run send each other. It imports none of the folders beside it."""
