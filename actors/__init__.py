"""Participants: their processes, shards, membership, step protocol and transport. Words: docs/glossary.md."""

from checkpoint.compat.moved import install

install()
