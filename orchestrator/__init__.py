"""The user's side: command line, config, data, launching, telemetry, simulation.

Begin with `cli/main.py` for a command, `hosting/__init__.py` for the life of a club, `run/driver.py` for the start of a
run, and `gateway/server.py` for a request to the API.
"""
