"""The commands of the core. `orchestrator/cli/__init__.py` says how a command is written."""
