"""What an engine keeps for local steps (DiLoCo). Only a run with `averaging.interval` above 1 imports this folder."""

HOOK_MODULES = ("sharding.local_steps.host_common_state",)
