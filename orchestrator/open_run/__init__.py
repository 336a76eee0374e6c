"""The extension for runs that strangers may join: admission, contributors and the public page."""

HOOK_MODULES = (
    "orchestrator.open_run.config_hooks",
    "orchestrator.open_run.driver_hooks",
    "orchestrator.open_run.operate.hooks",
)
