"""The line that `tessera ticket --source` prints, run by a shell with stand-ins for curl, uv and Tessera."""

from __future__ import annotations

import base64
import netrc
import os
import shutil
import subprocess
import sys
from unittest import mock

import pytest

from orchestrator.cli.main import main
from orchestrator.club.folder.host_record import Training
from orchestrator.environment.installation.install_line import install_command
from orchestrator.tickets.joining.ticket_config import install_needed
from sharding.packages import INSTALLER, torch_command


def program(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


@pytest.mark.parametrize(("fails", "attempts", "joins"), [("never", 1, True), ("backend", 2, True), ("tool", 2, False)])
def test_the_line_fetches_uv_installs_and_only_then_joins(tmp_path, monkeypatch, capsys, fails, attempts, joins):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    training, wheel = Training("club", "Olga", contacts=("127.0.0.1:7470",)), "file:///it's/$HOME;x.whl"
    training.identity()
    training.save()
    assert main(["ticket", "--source", "no such place"]) == 2 and not training.invited()
    assert main(["ticket", "--name", "Ada", "--source", wheel]) == 0
    short, line = capsys.readouterr().out.splitlines()

    program(tmp_path / "new/bin/uv", f'echo "$5"; case "$*" in *{fails}*) exit 1;; esac')
    program(tmp_path / "new/bin/tessera", "read -r ticket; echo \"echo -n '$ticket' | tessera $*\"")
    program(tmp_path / "bin/curl", f"echo {shutil.which('mv')} new .local")
    (tmp_path / "bin/sh").symlink_to("/bin/sh")
    variables = {"HOME": str(tmp_path), "PATH": str(tmp_path / "bin")}
    done = subprocess.run(["/bin/sh", "-c", line], cwd=tmp_path, env=variables, capture_output=True, text=True)
    assert done.stdout.splitlines() == [f"tessera-train @ {wheel}"] * attempts + [short] * joins


@pytest.mark.parametrize(
    ("source", "url"),
    [
        ("https://example.org/t.git@v1", "git+https://example.org/t.git@v1"),
        ("git+file:///t", "git+file:///t"),
        ("git@example.org:olga/t.git", "git+ssh://git@example.org/olga/t.git"),
        ("https://example.org/t.whl#sha256=00", "https://example.org/t.whl#sha256=00"),
    ],
)
def test_a_source_is_a_repository_unless_it_is_a_wheel(source, url):
    assert f"'tessera-train @ {url}'" in install_command(source)


def run_with_password(tmp_path, source, uv):
    """Return the arguments of the line's uv, and what this script prints in its place."""
    program(tmp_path / "uv", f'echo "$@"; {uv}')
    variables = {"HOME": str(tmp_path), "TMPDIR": str(tmp_path), "PATH": f"{tmp_path}:{os.defpath}"}
    line = f'{install_command(source)} && test -z "$NETRC$GIT_CONFIG_COUNT"'
    done = subprocess.run(["/bin/sh"], input=line, env=variables, capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


def test_the_password_of_a_repository_reaches_git_and_no_list_of_processes(tmp_path):
    ask = "git config --get-urlmatch http.extraHeader https://{}/t.git || echo nothing"
    uv = f"{ask.format('example.org:8443')}; {ask.format('other.example')}"
    arguments, *headers = run_with_password(tmp_path, "https://olga:it's%40secret@example.org:8443/t.git@v1", uv)
    assert "@ git+https://example.org:8443/t.git@v1 " in arguments and "secret" not in arguments
    assert headers == [f"Authorization: Basic {base64.b64encode(b"olga:it's@secret").decode()}", "nothing"]


def test_the_password_of_a_wheel_is_in_a_private_file_until_uv_has_ended(tmp_path):
    (tmp_path / ".netrc").write_text("machine mirror.example login own password kept")
    source = "https://olga:it's%20%22$ecret%5C@example.org/t.whl"
    arguments, path = run_with_password(tmp_path, source, 'echo "$NETRC"; cp -p "$NETRC" "$HOME/seen"')
    assert "@ https://example.org/t.whl " in arguments and "ecret" not in arguments
    logins = netrc.netrc(tmp_path / "seen").hosts
    assert (logins["example.org"][::2], logins["mirror.example"][2]) == (("olga", "it's \"$ecret\\"), "kept")
    assert (tmp_path / "seen").stat().st_mode & 0o077 == 0 and not os.path.exists(path)


def test_what_a_run_needs_is_added_only_to_an_environment_that_tessera_has_to_itself(tmp_path, monkeypatch, capfd):
    program(tmp_path / "uv", 'echo "$@"')
    monkeypatch.delenv(INSTALLER, raising=False)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with mock.patch.object(sys, "prefix", str(tmp_path)), mock.patch.dict(sys.modules, s3fs=None):
        for expected in ("", f"pip install --python {sys.executable} s3fs>=2024.12\n"):
            install_needed({"checkpoint.url": "s3://bucket/run"})
            assert capfd.readouterr().out == expected
            (tmp_path / "uv-receipt.toml").touch()


@pytest.mark.parametrize(
    ("cards", "build"),
    [
        ("580.95.05, 8.9", "cu130"),
        ("580.95.05, 6.1", "cu126"),
        ("580.95.05, 8.6\\n580.95.05, 6.1", "cu126"),
        ("570.172.08, 12.0", "cu128"),
        ("No devices were found", "auto"),
    ],
)
def test_the_line_installs_a_torch_with_kernels_for_the_oldest_card(tmp_path, cards, build):
    program(tmp_path / "nvidia-smi", f"printf '{cards}\\n'")
    program(tmp_path / "uv", 'echo "$@"')
    variables = {"HOME": str(tmp_path), "PATH": f"{tmp_path}:{os.defpath}"}
    line = install_command("file:///t.whl")
    done = subprocess.run(["/bin/sh", "-c", line], env=variables, capture_output=True, text=True, check=True)
    assert done.stdout.endswith(f"file:///t.whl --torch-backend {build}\n")


def test_the_advice_for_another_torch_reaches_the_environment_of_a_uv_tool(tmp_path, monkeypatch):
    program(tmp_path / "uv", "")
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    with mock.patch.object(sys, "prefix", str(tmp_path)):
        assert torch_command("cu126").startswith("pip install")
        (tmp_path / "uv-receipt.toml").touch()
        assert f"--python {sys.executable} --reinstall-package torch --torch-backend cu126" in torch_command("cu126")
