"""Formats figures, names and states as text."""
