"""Finds the text, the conversation or the preference pair in one row, whatever the format of its file."""
