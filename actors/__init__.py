"""Participants: their processes, shards, membership, step protocol and transport. Words: docs/glossary.md."""
