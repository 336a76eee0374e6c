"""What the last release consists of. `python -m orchestrator.installation.own_wheel` prints the value for a new one."""

RELEASE_DIGEST = ""
