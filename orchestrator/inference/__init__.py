"""The extension that uses a model: the gateway with its API, its clients, and evaluations.

To follow a token, read `Gateway`, `ServingDriver`, `ServingProtocol` and `Entry`, which give a request its route. Then
read `Replica`, `ServingEngine`, `PagedCache` and `LastStage`, which compute it on each stage.
"""

HOOK_MODULES = (
    "orchestrator.inference.config_hooks",
    "orchestrator.inference.driver_hooks",
)
