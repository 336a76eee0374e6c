"""Reads what the open runs of earlier releases have stored."""
