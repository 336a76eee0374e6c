"""Worlds in which runs grow and shrink, and replayed traces of real machines."""
