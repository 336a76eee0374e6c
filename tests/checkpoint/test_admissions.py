"""Who may get trained weights in a club whose trustees admit."""

from __future__ import annotations

from dataclasses import replace

import pytest

from checkpoint.config import CheckpointConfig
from checkpoint.sealing.admissions import Admissions
from checkpoint.sealing.format.charter import machine_code
from checkpoint.sealing.format.keys import PrivateKey
from checkpoint.sealing.migrations.approvals import Approval
from checkpoint.storage.store import Store

KEYS = {name: PrivateKey(name) for name in ("owner", "Ada", "Bo", "Cy", "Eve")}
PEER = "ab" * 32
APPROVAL = Approval("charter", machine_code(PEER), "Di", "site-di", ((0, 3),))


def rules(*trustees):
    keys = [str(KEYS[name].public) for name in trustees]
    owner = str(KEYS["owner"].public)
    return CheckpointConfig(trustees=keys, owner=owner, training="club", admission="trustees", club="charter")


@pytest.mark.parametrize(
    ("trustees", "signers", "is_admitted"),
    [
        ("owner Ada Bo", "", False),
        ("owner Ada Bo", "owner Eve", False),
        ("owner Ada Bo", "Bo", True),
        ("owner Ada Bo Cy", "owner Bo Bo", False),
        ("owner Ada Bo Cy", "Bo Cy", True),
        ("Ada Bo Cy", "owner Bo", False),
    ],
)
def test_a_ticket_counts_as_the_hosts_approval_and_each_other_trustee_once(tmp_path, trustees, signers, is_admitted):
    store = Store.open(str(tmp_path))
    for name in signers.split():
        APPROVAL.post(store, "club", KEYS[name])
        replace(APPROVAL, club="another", spans=((3, 6),)).post(store, "club", KEYS[name])
    admissions = Admissions(rules(*trustees.split()))
    admissions.read(store)
    assert admissions.admits(PEER, range(3)) == is_admitted
    assert not admissions.admits(PEER, [3]) and not admissions.admits("cd" * 32, [0])


def test_a_clubs_config_can_be_tried_in_a_simulation():
    assert Admissions(CheckpointConfig(admission="trustees")).admits(PEER, [0])
