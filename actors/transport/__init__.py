"""Encrypted links between participants: the interface, and its TCP implementation."""
