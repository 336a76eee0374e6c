"""Corpora that are stored as token ids: shards, `.bin` files and saved datasets."""
