"""A club outlives its host. It is the first half of the story of `scripts/bench members`, with fewer steps."""

from __future__ import annotations

import json
import os
import subprocess

import pytest

from benchmarks import members
from benchmarks.testbed.netlab.club import club
from benchmarks.testbed.netlab.lab import inside, unavailable
from benchmarks.testbed.netlab.nat import HOME

WHY_NOT = unavailable(nat=True)
pytestmark = [
    pytest.mark.system,
    pytest.mark.skipif(WHY_NOT is not None, reason=f"netlab: {WHY_NOT}"),
]
CLIENT = """
import openai, sys
try:
    client = openai.OpenAI(base_url=sys.argv[1], api_key=sys.argv[2])
    reply = client.completions.create(model="club", prompt="def ", max_tokens=4)
    print(reply.usage.completion_tokens)
except openai.APIStatusError as error:
    print(error.status_code)
"""


def test_members_behind_routers_train_and_serve_without_the_host_and_name_a_successor(tmp_path, forking):
    routers = list(members.HOMES.values())
    with club(tmp_path, list(members.HOMES), members.UP_MBPS, routers=routers, variables=forking) as friends:
        _, ada, bo, _, _ = friends.friends
        settings = [*members.SMALL, "averaging.interval=2", "checkpoint.interval=4"]
        figures = members.without_host(friends, [*settings, "train.steps=24"], host_steps=2, reboots=False)
        assert figures["steps_without_host"] >= 8 and figures["serves_without_host"] == 1

        def ask(key):
            """The namespace of Bo's router is in his home network, as another device would be."""
            command = inside(bo.site.edge, "-c", CLIENT, f"http://{HOME}:7471/v1", key)
            return int(subprocess.check_output(command, env={"PATH": os.environ["PATH"]}))  # without any proxy

        key = bo.run("keys", "new", "phone").split()[0]
        assert (ask(key), ask("none")) == (4, 401)
        bo.run("keys", "revoke", "phone")
        assert ask(key) == 401

        members.take_over(friends, ada, settings)
        assert "tessera join" in ada.run("ticket", "--name", "Di")
        statement = json.loads(bo.run("shares", "club", "--json"))
    assert {one["name"] for one in statement["contributors"]} == {"Olga", "Ada", "Bo", "Cy"}
    assert "Bo/phone" in {one["key"] for one in statement["api_keys"]}


def test_a_successor_with_a_new_port_takes_over_and_trains_on_what_the_former_host_has_accepted(tmp_path, forking):
    with club(tmp_path, ["Olga", "Ada", "Bo", "Cy"], members.UP_MBPS, symmetric="Cy", variables=forking) as friends:
        settings = [*members.SMALL, "averaging.interval=2", "checkpoint.interval=4"]
        assert members.with_new_port(friends, settings, steps=4) == {"trains_at_new_port": 1, "inherited_files": 1}
