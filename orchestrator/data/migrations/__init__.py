"""Reads data as earlier releases have, so that their runs keep their tokens."""
