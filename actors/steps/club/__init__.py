"""What the step protocol does only in a club, whose members switch off and come back. `step_hooks.py` attaches it."""

HOOK_MODULES = ("actors.steps.club.step_hooks",)
