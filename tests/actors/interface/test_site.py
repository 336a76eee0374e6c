"""What each way into a run allows a site to do."""

from __future__ import annotations

import pytest

from actors.club.site_hooks import HOST, MEMBER
from actors.interface.config import MeshConfig
from actors.interface.site import GUEST, OPERATOR, PARTNER, OnSignal, Site

INVITED = {"invitation_dir": "keys"}
IN_CLUB = {**INVITED, "hosted": True, "contacts": ["host:1"], "participants": ["Ada"]}
WITH_TICKET = {**INVITED, "has_ticket": True, "joins": True, "contacts": ["host:1"], "participants": ["Ada"]}


@pytest.mark.parametrize(
    ("mesh", "role", "rights", "on_signal"),
    [
        ({}, OPERATOR, "starts_all founds manages chooses_start", OnSignal.STOP_RUN),
        (INVITED, OPERATOR, "is_invited has_roster founds manages chooses_start", OnSignal.STOP_RUN),
        (
            {**INVITED, "participants": ["a"]},
            PARTNER,
            "is_invited has_roster founds manages chooses_start",
            OnSignal.GO_AWAY,
        ),
        ({"hosted": True}, HOST, "starts_all gathers founds manages", OnSignal.GO_AWAY),
        (IN_CLUB, HOST, "has_roster founds manages", OnSignal.GO_AWAY),
        ({**IN_CLUB, "has_ticket": True}, MEMBER, "has_roster founds", OnSignal.GO_AWAY),
        ({**IN_CLUB, "joins": True}, MEMBER, "", OnSignal.GO_AWAY),
        (WITH_TICKET, GUEST, "", OnSignal.LEAVE),
    ],
)
def test_a_site_has_only_the_rights_of_its_way_into_the_run(mesh, role, rights, on_signal):
    site = Site.of(MeshConfig(**mesh), awaited=2)
    assert (site.role, site.on_signal) == (role, on_signal)
    possible = ("starts_all", "gathers", "is_invited", "has_roster", "founds", "manages", "chooses_start")
    assert [right for right in possible if getattr(site, right)] == rights.split()


@pytest.mark.parametrize(("trains", "awaited"), [(False, 2), (True, 1), (True, 0)])
def test_nobody_waits_for_an_invited_site_that_serves_or_has_no_partner(trains, awaited):
    assert not Site.of(MeshConfig(**INVITED, participants=["a"]), trains=trains, awaited=awaited).is_awaited
