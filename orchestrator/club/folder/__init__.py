"""A member's state directory, and what it says about the club."""
