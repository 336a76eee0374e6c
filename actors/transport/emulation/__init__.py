"""Emulated home connections: bandwidth, delay and jitter."""
