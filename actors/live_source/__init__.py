"""A participant's side of a live source, which only the driver runs (`orchestrator/live_source/`).

`live_rows.py` holds the rows of the next steps. `participant.py` answers the driver's `requests.py`, which bring these
rows and read the newest weights.
"""

HOOK_MODULES = (
    "actors.live_source.live_rows",
    "actors.live_source.participant_hooks",
)
