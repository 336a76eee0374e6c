"""What the planner adds to `tessera status` and to the Python API. Their other calls do not import the planner."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from actors.interface.status import MeshStatus
from orchestrator.config.loading import from_yaml
from orchestrator.config.run_config import RunConfig
from orchestrator.environment.output.files import plain

if TYPE_CHECKING:
    from orchestrator.run.control.run_connection import RunConnection


def status_highlight(connection: RunConnection, status: MeshStatus) -> str:
    """Return what the contributors of an open run add to its speed; nothing for another run."""
    if not status.is_open:
        return ""
    from orchestrator.planning.present_gain import gain_sentence, present_gain

    gain = present_gain(from_yaml(connection.config_text()), status)
    return "" if gain is None else gain_sentence(gain)


def plan_values(
    config: RunConfig, participants: str, tokens: float, trial: str, arguments: Sequence[str], given: Collection[str]
) -> object:
    """Carry out `tessera.plan`, and return plain values. `given` has the keys of the settings that the user chose."""
    from orchestrator.planning.planner import make_plan
    from orchestrator.planning.text.plan_json import plan_json
    from orchestrator.planning.trial.prices import with_trial

    return plain(plan_json(make_plan(with_trial(config, trial), participants, tokens, arguments, given)))
