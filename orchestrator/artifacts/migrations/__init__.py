"""Reads the checkpoints of earlier releases, where that needs a run's config or its data."""
