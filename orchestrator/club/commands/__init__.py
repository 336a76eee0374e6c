"""The commands of clubs, and what they add to other commands. See `orchestrator/cli/__init__.py`."""
