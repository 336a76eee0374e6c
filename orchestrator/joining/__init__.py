"""How a machine takes part: one runner, and a role for each kind of participant.

- `runner.py` locks the folder, waits for the allowed hours, runs the participant, and starts the command again.
- `role.py` is what the runner asks of a role. `ticket_holder.py` and `contributor.py` are two of them, and a club's
  host and guests (`orchestrator/hosting/`) are the others.
- `system.py` and `clock.py` are all that they need of the machine. Simulations hand in their own.
"""
