"""The commands of planning. See `orchestrator/cli/__init__.py`."""
