"""A trustee's key from a backup may have forgotten votes, and no other key is taken for such a one."""

from __future__ import annotations

from orchestrator.club.backup import _restore_key
from orchestrator.club.log.voter_file import VoterFile
from orchestrator.trustees.key_folder import KEY_FILE


def test_only_the_restored_one_of_two_keys_with_one_name_recovers(tmp_path):
    for place in ("saved", "trustees"):
        (tmp_path / place / "ada").mkdir(parents=True)
        (tmp_path / place / "ada" / KEY_FILE).write_text(place)
    _restore_key(tmp_path / "saved" / "ada", tmp_path / "trustees")
    folders = {(one / KEY_FILE).read_text(): one for one in (tmp_path / "trustees").iterdir()}
    recovers = {key: VoterFile(folder).read("club").is_recovering for key, folder in folders.items()}
    assert recovers == {"saved": True, "trustees": False}
