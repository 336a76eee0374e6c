"""The club of labs with several cuts that release ef80db7c has stored; the README beside its archive has its story."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

from tests.releases.conftest import FOLDER
from tests.releases.labs import LABS

SWITCHED_AFTER = 6
"""The last step of the first cut, and the last one that east knows."""
STOPPED_AFTER = 13
"""The last step of the second cut."""
SEATS = ("south", "north", "south-2")
"""Those of the second cut, in the order of their stages."""
RELAY = "127.0.0.1:47670"
_EXPECTED = json.loads((FOLDER / "ef80db7c" / "labs.json").read_text())
LOSSES = list(_EXPECTED["loss_of_step"].values())
HASHES = {int(step): hashes for step, hashes in _EXPECTED["hashes_after_step"].items()}


def unpack_switched_labs(to: Path) -> dict[str, Path]:
    """Return each lab's HOME and working directory."""
    archive = FOLDER / "ef80db7c" / "labs-switched.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xJf", archive, "-C", to], check=True)
    return {name: to / name for name in LABS}
