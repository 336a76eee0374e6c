"""`tessera delegate`: the run's owner lets another person print tickets."""

from __future__ import annotations

from rich.console import Console

from actors.transport.security.delegate import Delegate
from actors.transport.wire.errors import IdentityError
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError
from orchestrator.run.run_connection import load_owner


def delegate(run_id: str, name: str, out: str, owner: str, console: Console) -> int:
    """Write a delegate's key into the new folder `out`; return the exit code. Raises ConfigError."""
    folder = absolute_path(out or name, "--out")
    try:
        Delegate.create(load_owner(run_id, owner, "name delegates"), name, run_id, folder)
    except (IdentityError, OSError) as error:
        raise ConfigError(f"No delegate was made: {error}.") from None
    console.print(
        f"Send the folder {folder} like a password. On a machine that takes part in the run, `tessera ticket "
        f"--delegate {folder.name}` then prints tickets. With enough of them, {name} can get the whole model. "
        f"`tessera revoke {run_id} {name}` takes back all of them.",
        highlight=False,
        markup=False,
        soft_wrap=True,
    )
    return 0
