"""A participant loads and builds only the extensions that its run's settings ask for."""

import subprocess
import sys

import pytest

from actors.inference.serving.messages import Prompt
from actors.interface.config import MeshConfig
from actors.interface.serve_config import ServeConfig
from actors.interface.spec import ParticipantSections
from actors.messaging.registry import build_registry
from actors.transport.wire.errors import WireError
from tests.shape.extensions import EXTENSIONS, is_within
from tests.shape.modules import ROOT

PLAIN_RUN = """
import sys
import actors.participant.process, actors.shards.process
from actors.shards.memory_fit import participant_memory
from tests.worlds.runtime.world import RuntimeWorld
from tests.integration.helpers import committed, spec

with RuntimeWorld(1, [1, 1], spec(2, 1, steps=3)) as world:
    committed(world, 2)
    for home in world.up():
        assert home.runtime.extensions == [] and participant_memory(home.spec)
print(*sys.modules)
"""


@pytest.mark.slow
def test_a_plain_training_loads_nothing_of_an_extension_but_its_hooks():
    modules = subprocess.check_output([sys.executable, "-c", PLAIN_RUN], cwd=ROOT, text=True).split()
    folders = [
        name
        for name in EXTENSIONS
        if name.startswith(("actors.inference", "actors.club", "actors.open_run", "actors.steps.club", "sharding."))
    ]
    loaded = {name for name in modules if is_within(name, folders) and name not in folders}
    assert "actors.inference.participant_hooks" in loaded
    assert {name for name in loaded if not name.endswith("_hooks")} == set()


def test_the_messages_of_serving_are_known_where_a_peer_may_send_them():
    with pytest.raises(WireError, match="not registered"):
        build_registry(ParticipantSections()).encode(Prompt(0))
    answering = ParticipantSections(serve=ServeConfig(while_training=True))
    training_club = ParticipantSections(mesh=MeshConfig(hosted=True))
    for run in (answering, training_club):
        assert build_registry(run).decode(build_registry().encode(Prompt(0))) == Prompt(0)
