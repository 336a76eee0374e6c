"""The member's history depends on no key, and has nobody else's conversations."""

from __future__ import annotations

import os
import shutil

import pytest

from orchestrator.club.member_page.conversations import Conversations
from orchestrator.club.member_page.corrections import Corrections
from orchestrator.inference.gateway.keys import key_hash
from tests.orchestrator.club.member_page.conftest import opened
from tests.orchestrator.club.member_page.test_commands import own_link
from tests.releases.conftest import FOLDER

pytestmark = pytest.mark.connected
CONVERSATION = {"exchanges": [{"question": "Hi", "answers": [{"text": "Hello"}]}]}


def store_as_a_release(page, owner, name, day):
    store = Conversations(page.folder, owner)
    store.folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(FOLDER / "conversation" / "format-2.json", store.path(name))
    os.utime(store.path(name), (1e9 + day * 86_400,) * 2)


def history(page, **headers):
    return [name for name, _ in page.call("/api/conversations", **headers)[1]]


def with_key(key, host="192.168.1.2:7471"):
    return {"Authorization": f"Bearer {key}", "Host": host}


@pytest.mark.parametrize("is_behind_proxy", [False, True])
def test_she_has_what_releases_stored_under_her_keys_and_nothing_of_the_others(finished, tmp_path, is_behind_proxy):
    with opened(finished, tmp_path) as page:
        replaced = page.keys.create("machine")
        page.keys.revoke("machine")
        machine, phone = page.keys.create("machine"), page.keys.create("phone")
        hers = {"byname": "machine", "replaced": key_hash(replaced), "keyless": "", "machine": key_hash(machine)}
        for day, (name, owner) in enumerate((hers | {"phone": key_hash(phone), "oldphone": "phone"}).items()):
            store_as_a_release(page, owner, name, day)
    with opened(finished, tmp_path, require_keys=is_behind_proxy) as page:
        own = own_link(page) if is_behind_proxy else {}
        assert history(page, **own) == ["machine", "keyless", "replaced", "byname"]
        assert history(page, **with_key(phone)) == ["oldphone", "phone"]
        assert history(page, **with_key(machine)) == ["machine"]
        assert page.call("/api/conversations/phone", **own)[0] == 404
        assert page.call("/api/conversations/replaced", **with_key(phone))[0] == 404

        page.call("/api/conversations/replaced/judge", {"exchange": 0, "correction": "Better"}, **own)
        assert page.call("/api/conversations/replaced", **own)[1]["exchanges"][0]["answers"][0]["text"] == "Better"
        page.call("/api/conversations/replaced", method="DELETE", **own)
        assert not Corrections(page.folder).files()

        page.keys.revoke("machine")
        page.call("/api/conversations/colleague", CONVERSATION, "PUT", **with_key(page.keys.create("machine")))
    with opened(finished, tmp_path) as page:
        assert history(page) == ["machine", "keyless", "byname"]


def test_a_key_in_her_own_browser_hides_nothing_and_takes_nothing_along_when_it_is_revoked(page):
    key = page.keys.create("phone")
    store_as_a_release(page, "", "keyless", 1)
    store_as_a_release(page, key_hash(key), "withkey", 2)
    at_machine = with_key(key, page.url.removeprefix("http://"))
    page.call("/api/conversations/new", CONVERSATION, "PUT", **at_machine)
    assert history(page, **at_machine) == ["new", "withkey", "keyless"]
    assert history(page, **with_key(key)) == ["withkey"]
    page.keys.revoke("phone")
    assert history(page) == ["new", "keyless"]


def test_her_history_opens_although_the_file_of_keys_is_damaged(page):
    store_as_a_release(page, "", "keyless", 1)
    page.keys.path.write_text("{")
    assert history(page) == ["keyless"]
