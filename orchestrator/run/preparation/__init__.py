"""Resolves a run's config before anything starts: what its data and its pretrained model decide."""
