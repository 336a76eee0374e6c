"""Tests of `orchestrator.readers`."""
