"""Reads a run's signed records for people who do not trust each other: what it has done, and who has done it."""
