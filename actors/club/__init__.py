"""What only a participant of a club or a lab does. `participant_hooks.py` connects it to the core."""

HOOK_MODULES = ("actors.club.participant_hooks", "actors.club.site_hooks")
