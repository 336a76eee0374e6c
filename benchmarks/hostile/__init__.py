"""A benchmark of participants under attack: a member floods them, and strangers connect."""
