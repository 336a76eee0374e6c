"""A member's part in a step: following the leader, holding its stage's state, reporting, leaving."""
