"""Refuses a sealed or open run whose store is a folder that the nodes of its cluster do not share."""

from __future__ import annotations

import os
import tempfile

from actors.interface.errors import CannotStartError
from orchestrator.config.run_config import RunConfig
from orchestrator.run.features.feature import Feature
from orchestrator.run.mirror.collecting import own_folder
from orchestrator.run.mirror.disks import ParticipantDisk, results
from orchestrator.telemetry.ledger.genesis import Genesis


class CommonStore(Feature):
    """The nodes of such a run keep no copies for the driver, so each stage has to write to the store itself."""

    def begin(self, config: RunConfig, genesis: Genesis | None) -> None:
        """Raise CannotStartError if no participant of some stage sees the driver's folder."""
        if not (folder := own_folder(config)):
            return
        participants = self.context.participants
        with tempfile.NamedTemporaryFile(dir=folder, prefix=".shared-") as mark:
            calls = [ParticipantDisk(one.actor).submit(os.path.exists, mark.name) for one in participants]
            sees = results(dict(enumerate(calls)))
        stages = {participants[number].spec.stage.index for number in sees}
        saving = {participants[number].spec.stage.index for number, found in sees.items() if found}
        if stages - saving:
            raise CannotStartError(
                f"The nodes of stage {min(stages - saving)} do not share {folder}, so this run would not keep its "
                "model: set checkpoint.url to a bucket or a folder that all nodes share."
            )
