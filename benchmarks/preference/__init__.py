"""Preference tuning beside TRL, and what the codec costs it."""
