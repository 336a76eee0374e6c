"""Tests of `orchestrator.audit`."""
