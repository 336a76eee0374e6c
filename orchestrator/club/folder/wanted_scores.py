"""What a club's member needs for `telemetry.eval_tasks`: its standing grant, and a budget of scores."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass
from pathlib import Path

from blake3 import blake3
from pydantic import TypeAdapter

from actors.club.agreed_file import Agreed
from actors.inference.serving.grants import LARGEST_SHARE, Grant
from actors.transport.security.identity import Identity
from checkpoint.storage.atomic_file import atomic_write
from orchestrator.club.formats.labs import LabsPlan
from orchestrator.club.formats.notice import Notice
from orchestrator.config.run_config import RunConfig

WANTED = "wanted-scores.json"
"""The file in a member's folder. Its driver writes it, and its command makes a request of it."""
FEWEST_TOKENS = 1_000_000
"""About one evaluation. Only a toy's head is so small that this gets the trustees a warning."""


def standing_grant(folder: Path, run: int) -> Grant:
    """Return a member's grant for a `training_timeline`. Only its machine's key gives the nonce."""
    secret = Identity.load_or_create(folder / folder.name).sign(f"tessera/evaluations/1\n{run}".encode())
    return Grant("", "", 0, "", 0, blake3(secret).digest(16))


def head_holders(notice: Notice, plan: LabsPlan | None) -> int:
    """Return how many machines hold the last stage, in any of a plan's cuts. Each counts a budget for itself."""
    holders = set()
    for founders in (notice.founders, *(cut.founders for cut in (plan.cuts if plan else ()))):
        last = max((founder.stage for founder in founders), default=0)
        holders |= {founder.peer_id for founder in founders if founder.stage == last}
    return max(1, len(holders))


@dataclass(frozen=True)
class WantedScores:
    """The budget that a member asks for."""

    run: int
    """See `training_timeline`."""
    grant: str
    """The id of its standing grant."""
    tokens: int

    @staticmethod
    def of(config: RunConfig, run: int, holders: int) -> WantedScores:
        """Return the largest budget that does not endanger a resolved config's head, also if all holders spend it."""
        tokens = int(LARGEST_SHARE * config.model.vocab_size * config.model.hidden_size / holders)
        return WantedScores(run, standing_grant(config.site.folder, run).id, max(tokens, FEWEST_TOKENS))

    @staticmethod
    def read(folder: Path) -> WantedScores | None:
        """Return the one in a member's folder, if it has one that can be read."""
        with contextlib.suppress(OSError, ValueError):
            return _WANTED.validate_json((folder / WANTED).read_bytes())
        return None

    def write(self, folder: Path) -> None:
        """Put it into a member's folder, unless it is there. Raises OSError."""
        if self != WantedScores.read(folder):
            with atomic_write(folder / WANTED) as file:
                file.write(_WANTED.dump_json(self))

    def is_granted(self, folder: Path, first_timeline: int) -> bool:
        """Whether the member's log has a budget for the grant, of whatever size, given the timeline of its run."""
        return self.grant in Agreed.read(folder, first_timeline).scores


_WANTED = TypeAdapter(WantedScores)
