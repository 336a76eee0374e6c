"""Completes commands, options, settings, their values and run ids in a shell, through argcomplete.

Every command imports this module, so each completer imports what it needs.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable

SHELLS = ("bash", "zsh", "fish")
_METHODS = {
    "codec.name": "codec",
    "optimizer.name": "optimizer",
    "optimizer.schedule": "schedule",
    "averaging.outer_optimizer": "outer_optimizer",
}
"""Setting -> the kind of method that it names. Users can add their own, so these settings have no fixed choices."""


def shell_script(shell: str) -> str:
    """Return the script that makes a shell ask `tessera` for completions."""
    import argcomplete

    script: str = argcomplete.shellcode(["tessera"], shell=shell)
    return script


def complete(parser: argparse.ArgumentParser) -> None:
    """Answer the shell, which has put the command line in the environment, and end this process."""
    import argcomplete

    argcomplete.autocomplete(parser)


def complete_with(action: argparse.Action, completer: Callable[..., list[str]]) -> None:
    """Let argcomplete call `completer` with the beginning of a word to complete an argument."""
    action.completer = completer  # type: ignore[attr-defined]


def complete_assignment(prefix: str, **_: object) -> list[str]:
    """Return the settings as `section.key=`, or after the `=` the allowed values of one."""
    from orchestrator.config.settings import user_settings
    from sharding.parts import known_names

    key, equals, _value = prefix.partition("=")
    if not equals:
        return [f"{known}=" for known in user_settings() if "[]" not in known]
    if key in _METHODS:
        return [f"{key}={name}" for name in known_names(_METHODS[key])]
    setting = user_settings().get(key)
    if not setting:
        return []
    values = setting.choices or (("true", "false") if setting.value_type is bool else ())
    if setting.may_be_auto:
        values = (*values, "auto")
    return [f"{key}={value}" for value in values]


def complete_setting(**_: object) -> list[str]:
    """Return the keys that `tessera config` explains."""
    from orchestrator.config.settings import user_settings

    return list(user_settings())


def complete_run(**_: object) -> list[str]:
    """Return the ids of the runs whose drivers have left an `ActiveRun` file on this machine."""
    from orchestrator.run.local.active_runs import ActiveRun, runs_folder

    return sorted({run.run_id for path in runs_folder().glob("*.json") if (run := ActiveRun.read(path))})
