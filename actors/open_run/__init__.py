"""What an open run adds to a participant's processes. Its part of the step protocol is `actors/steps/open_run/`."""

HOOK_MODULES = ("actors.open_run.participant_hooks", "actors.open_run.shard_hooks")
