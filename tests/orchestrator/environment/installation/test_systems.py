"""What differs under WSL2, on macOS and on Windows. Their programs are small scripts here."""

from __future__ import annotations

import os
import platform
import plistlib
import queue
import shutil
import subprocess
import sys
import time
from types import SimpleNamespace

import pytest

from actors.interface.shard_needs import gpus_per_shard
from actors.nat import port_mapping
from checkpoint.storage.free_space import free_bytes
from checkpoint.storage.store import Store
from orchestrator.config.loading import load
from orchestrator.config.run_config import ConfigError
from orchestrator.environment.installation.import_path import ROOT
from orchestrator.run.doctor.machine import check_wsl
from orchestrator.run.local import sleep
from orchestrator.tickets.joining import background
from sharding.config import ModelConfig
from sharding.pretrained.access import room_for_weights

WSL = "6.6.87.2-microsoft-standard-WSL2"


@pytest.fixture
def program(tmp_path, monkeypatch):
    """Return a function that puts a script first into the PATH."""
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)

    def write(name, text):
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)

    return write


@pytest.mark.parametrize(
    ("system", "release", "name"),
    [("linux", "6.8", "systemd-inhibit"), ("linux", WSL, "powershell.exe"), ("darwin", "24.1", "caffeinate")],
)
def test_a_machine_is_kept_awake_while_it_works_or_is_told(system, release, name, program, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(platform, "release", lambda: release)
    monkeypatch.setattr(sleep, "SYSTEMD", tmp_path)
    monkeypatch.setattr(sleep, "END_S", 600)
    said, released = queue.Queue(), tmp_path / "released"
    program(name, f"cat; touch '{released}'")
    with sleep.kept_awake(said.put):
        assert not released.exists()
    assert released.exists() and said.empty()
    program(name, "exit 1")
    with sleep.kept_awake(said.put):
        assert "cannot be kept awake" in said.get(timeout=600)


def test_a_command_that_fails_after_a_sleep_starts_again(tmp_path, monkeypatch):
    monkeypatch.setattr(background.INTERRUPTED, "is_set", lambda: False)
    clock, morning = sleep.WorkClock(), time.time() + 8 * 3600
    assert not background.comes_back(tmp_path, "failed", clock.awake_s, has_slept=clock.has_slept)
    monkeypatch.setattr(time, "time", lambda: morning)
    for outcome in ("failed", "finished", "stopped"):
        again = background.comes_back(tmp_path, outcome, clock.awake_s, has_slept=clock.has_slept)
        assert again == (outcome == "failed")


def test_the_doctor_names_the_settings_of_wsl(monkeypatch):
    monkeypatch.setattr(platform, "release", lambda: "6.8")
    assert not list(check_wsl())
    monkeypatch.setattr(platform, "release", lambda: WSL)
    settings, *_, port = check_wsl(lan=True)
    assert all(word in settings.remedy for word in ("instanceIdleTimeout", "memory", "mirrored"))
    assert "Other devices at home" in port.text and "Windows 11" in port.text
    assert "New-NetFirewallHyperVRule" in port.remedy and "7470,7471" in port.remedy


def test_under_wsl_no_more_is_free_than_on_the_drive_of_windows(monkeypatch, tmp_path):
    sizes = {"/mnt/c": 5 << 30, "/mnt/d": 70 << 30}
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=sizes.get(str(path), 1 << 40)))
    monkeypatch.setattr(platform, "release", lambda: "6.8")
    assert Store.open(str(tmp_path)).free_bytes() == 1 << 40
    monkeypatch.setattr(platform, "release", lambda: WSL)
    for_weights = room_for_weights(ModelConfig(), downloads=False, free_bytes=free_bytes)
    assert Store.open(str(tmp_path)).free_bytes() == for_weights == 5 << 30
    assert free_bytes("/mnt/d") == 70 << 30
    assert any("drive C:" in one.text for one in check_wsl())


def test_launchd_runs_the_same_command_with_the_users_variables(program, tmp_path, monkeypatch):
    (tmp_path / ".config/tessera").mkdir(parents=True)
    (tmp_path / ".config/tessera/environment").write_text("HF_TOKEN=made-up\n")
    program("python", 'printf "%s\\n" "$HF_TOKEN" "$@"')
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    monkeypatch.setattr(sys, "orig_argv", ["python3", "tessera", "host", "--service", "--name", "<A & $B>"])
    agent = plistlib.loads(background.service_unit("club").encode())
    printed = subprocess.check_output(agent["ProgramArguments"], text=True)
    assert printed.splitlines() == ["made-up", "tessera", "host", "--name", "<A & $B>"]


@pytest.mark.parametrize(("code", "expected"), [(130, 0), (1, 1)])
def test_launchd_does_not_restart_a_member_that_has_left(code, expected, monkeypatch):
    from orchestrator.__main__ import main

    monkeypatch.setattr("orchestrator.cli.main.main", lambda: code)
    assert main() == code
    monkeypatch.setattr(sys, "platform", "darwin")
    for name, value in plistlib.loads(background.service_unit("club").encode())["EnvironmentVariables"].items():
        monkeypatch.setenv(name, value)
    assert main() == expected


def test_a_mac_finds_its_router(program, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    program("route", r"printf '   route to: default\n    gateway: 192.0.2.1\n  interface: en0\n'")
    assert port_mapping._gateway() == "192.0.2.1"
    program("route", "exit 1")
    with pytest.raises(OSError, match="no default gateway"):
        port_mapping._gateway()


def test_apples_gpu_is_one_device_that_ray_does_not_reserve():
    assert gpus_per_shard(load(None, ["local.device=mps"]).local, 1.0) == 0
    with pytest.raises(ConfigError, match="one GPU"):
        load(None, ["local.device=mps", "local.data_parallel=2"])


def test_windows_gets_one_sentence_that_names_wsl2():
    code = "import sys; sys.modules.update(fcntl=None, resource=None); from orchestrator.__main__ import main; "
    code += "sys.platform = 'win32'; sys.exit(main())"
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 2 and done.stderr.count("\n") == 1 and "WSL2" in done.stderr


def test_a_service_that_may_not_block_sleep_blocks_idleness(program, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.setattr(platform, "release", lambda: "6.8")
    monkeypatch.setattr(sleep, "SYSTEMD", tmp_path)
    monkeypatch.setattr(sleep, "END_S", 600)
    program("systemd-inhibit", f"""[ "$1" = --what=idle ] && cat && touch '{tmp_path}/held'""")
    said = []
    with sleep.kept_awake(said.append):
        pass
    assert (tmp_path / "held").exists() and not said
