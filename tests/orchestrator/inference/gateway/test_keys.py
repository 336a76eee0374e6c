"""`tessera keys`."""

from __future__ import annotations

import json
import stat

from orchestrator.cli.main import main
from orchestrator.inference.gateway.keys import KeyFile, key_hash


def test_keys_are_made_listed_and_revoked(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    file, made = KeyFile(), {}
    for name in ("alice", "[bold]=bob"):
        assert main(["keys", "new", name]) == 0
        made[name] = capsys.readouterr().out.strip()
    assert file.valid() == {key_hash(key): name for name, key in made.items()}
    assert stat.S_IMODE(file.path.stat().st_mode) == 0o600
    for wrong in (["new", "alice"], ["new", "a\x1bb"], ["new"], ["revoke", "carol"], ["revoke", made["alice"] + "0"]):
        assert main(["keys", *wrong]) == 2
    assert main(["keys", "revoke", made["alice"]]) == main(["keys", "list"]) == 0
    out, err = capsys.readouterr()
    assert "[bold]=bob" in out and made["alice"] not in out + err
    assert list(file.valid().values()) == ["[bold]=bob"]
    main(["keys", "list", "--json"])
    assert [bool(one["revoked"]) for one in json.loads(capsys.readouterr().out)] == [True, False]
    file.path.write_text("{")
    assert file.valid() == {} and main(["keys", "new", "carol"]) == 2 and file.path.read_text() == "{"
