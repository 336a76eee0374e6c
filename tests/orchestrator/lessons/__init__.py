"""Tests of `orchestrator.lessons`."""
