"""The lane of a message does not depend on what else a process has imported."""

from __future__ import annotations

import subprocess
import sys

import actors.steps.protocol  # noqa: F401
from actors.messaging.registry import message_classes

ALONE = "from actors.messaging import registry; print(*(kind.__name__ for kind in registry.message_classes()))"


def test_the_registry_alone_knows_every_message() -> None:
    alone = subprocess.run([sys.executable, "-c", ALONE], capture_output=True, text=True, check=True).stdout.split()
    assert alone == [kind.__name__ for kind in message_classes() if kind.__module__.startswith("actors.")]
