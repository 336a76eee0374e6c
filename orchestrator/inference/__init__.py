"""The extension that uses a model: the gateway with its API, its clients, and evaluations."""

HOOK_MODULES = (
    "orchestrator.inference.config_hooks",
    "orchestrator.inference.driver_hooks",
)
