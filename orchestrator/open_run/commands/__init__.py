"""The commands of open runs, and what they add to other commands. See `orchestrator/cli/__init__.py`."""
