"""What each way into a run allows a site to do."""

from __future__ import annotations

import pytest

from actors.interface.config import MeshConfig
from actors.interface.site import Entry, OnSignal, Site, SiteRole

INVITED = {"invitation_dir": "keys"}
IN_CLUB = {**INVITED, "hosted": True, "contacts": ["host:1"], "participants": ["Ada"]}
WITH_TICKET = {**INVITED, "has_ticket": True, "joins": True, "contacts": ["host:1"], "participants": ["Ada"]}


@pytest.mark.parametrize(
    ("mesh", "entry", "role", "rights", "on_signal"),
    [
        ({}, Entry.LAUNCH, SiteRole.OPERATOR, "founds manages chooses_start", OnSignal.STOP_RUN),
        (INVITED, Entry.INVITATION, SiteRole.OPERATOR, "founds manages chooses_start", OnSignal.STOP_RUN),
        (
            {**INVITED, "participants": ["a"]},
            Entry.INVITATION,
            SiteRole.PARTNER,
            "founds manages chooses_start",
            OnSignal.GO_AWAY,
        ),
        (IN_CLUB, Entry.NOTICE, SiteRole.HOST, "founds manages", OnSignal.GO_AWAY),
        ({**IN_CLUB, "has_ticket": True}, Entry.NOTICE, SiteRole.MEMBER, "founds", OnSignal.GO_AWAY),
        ({**IN_CLUB, "joins": True}, Entry.TICKET, SiteRole.MEMBER, "", OnSignal.GO_AWAY),
        (WITH_TICKET, Entry.TICKET, SiteRole.GUEST, "", OnSignal.LEAVE),
    ],
)
def test_a_site_has_only_the_rights_of_its_way_into_the_run(mesh, entry, role, rights, on_signal):
    site = Site.of(MeshConfig(**mesh), awaited=2)
    assert (site.entry, site.role, site.on_signal) == (entry, role, on_signal)
    assert [right for right in ("founds", "manages", "chooses_start") if getattr(site, right)] == rights.split()


@pytest.mark.parametrize(("trains", "awaited"), [(False, 2), (True, 1), (True, 0)])
def test_nobody_waits_for_an_invited_site_that_serves_or_has_no_partner(trains, awaited):
    assert not Site.of(MeshConfig(**INVITED, participants=["a"]), trains=trains, awaited=awaited).is_awaited
