"""The commands of trustees. See `orchestrator/cli/__init__.py`."""
