"""The user's side: commands, config, data, launching, telemetry, and the extensions. See docs/architecture.md.

Begin with `cli/main.py` for a command, and `run/starting.py` for the start of a run.
"""
