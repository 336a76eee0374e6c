"""Formats figures, names and states as text, and values as JSON files."""
