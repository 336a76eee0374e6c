"""The extension for runs that strangers may join: admission, contributors and the public page.

To follow a stranger who joins, read `ContributorRole`, `DoorQueue`, `DoorService` and `Door`.

If a run has trustees and several reserved stages, no site is later given the only reserved stage that it still lacks.

After a power cut, a single site with an invitation continues from the founders' disks if they have every stage of the
last round.
"""

HOOK_MODULES = (
    "orchestrator.open_run.config_hooks",
    "orchestrator.open_run.driver_hooks",
    "orchestrator.open_run.operate.hooks",
    "orchestrator.open_run.round_bottleneck",
)
