"""Worlds of the step protocol in which a participant lies."""
