"""The commands of inference. See `orchestrator/cli/__init__.py`."""
