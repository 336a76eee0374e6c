"""A run that answers requests has its API in the driver."""

from __future__ import annotations

from orchestrator.config.run_config import RunConfig
from orchestrator.inference.answering.run_gateway import RunGateway
from orchestrator.run.features.feature import DriverContext, Feature
from orchestrator.telemetry.records.genesis import Genesis


class Gateway(Feature):
    """Listens for requests from its creation on. Raises ConfigError."""

    def __init__(self, context: DriverContext) -> None:
        super().__init__(context)
        self._gateway = RunGateway(context.config, context.folder, context.actors, context.notify)
        if context.config.mesh.hosted:
            self._gateway.awaited = lambda: context.telemetry.awaited
        if self._gateway.proxy is not None:
            context.telemetry.show_panel(self._gateway.proxy)

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Pass requests on to the participants."""
        self._gateway.begin(genesis)

    def detach(self, *, run_continues: bool) -> None:
        """Say that the API ends, and close it."""
        if self._gateway.proxy is not None:
            alternative = " `tessera generate --run` still asks it." if run_continues else ""
            self.context.notify(f"Its API here ends with this command.{alternative}")
        self.close()

    def close(self) -> None:
        """Stop listening."""
        self._gateway.close()
