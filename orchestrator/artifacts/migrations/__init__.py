"""Reads the checkpoints of earlier releases where that needs their data."""
