"""Corpora that are stored as token ids."""
