"""The command that a batch script runs. See `orchestrator/cli/__init__.py`."""
