"""The commands that read signed records. See `orchestrator/cli/__init__.py`."""
