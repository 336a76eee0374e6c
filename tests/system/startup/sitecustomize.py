"""Python imports this first in every process of a test cluster.

It logs who opens what below a folder named `watched`: each process appends mode and path to its own file beside that
folder. And it lets `tests/system/fork_server.py` start Ray's workers, and commands that have the option `-X forked`.
"""

from __future__ import annotations

import gc
import os
import signal
import sys

from without_linux import hide_if_asked

WATCHED = f"{os.sep}watched{os.sep}"


def _opened(event: str, given: tuple[object, ...]) -> None:
    if event != "open" or not isinstance(given[0], str) or WATCHED not in given[0]:
        return
    path, mode = given[0], given[1]
    root, _, inside = path.partition(WATCHED)
    with open(f"{root}{os.sep}opened-by-{os.getpid()}", "a") as log:
        log.write(f"{mode or 'os'} {inside}\n")


def _hand_over(address: str, arguments: list[str]) -> None:
    """Let a fork run in the place of this process, which passes signals on to it."""
    from orchestrator.run.local.fork_client import run_in_fork

    def pass_on(number: int, frame: object) -> None:
        try:
            with open(f"{address}-{os.getpid()}") as fork:
                os.kill(int(fork.read()), number)
        except FileNotFoundError, ValueError:  # it has not begun yet
            os._exit(128 + number)
        except ProcessLookupError:
            pass

    passed_on = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)
    handlers = {number: signal.signal(number, pass_on) for number in passed_on}
    os.environ["TESSERA_FORK_CLIENT"] = str(os.getpid())
    held = os.environ.pop("TESSERA_PAGE_SOCKET", "").split(" ")
    if held[0] == str(os.getpid()):  # the fork does not inherit the page's socket, so it has to bind the port anew
        os.close(int(held[1]))
    run_in_fork(address, arguments)
    for number, handler in handlers.items():
        signal.signal(number, handler)


if _address := os.environ.get("TESSERA_FORK_SERVER"):
    _arguments = sys.orig_argv[1:]
    _is_command = " ".join(_arguments[:2]).startswith("-m orchestrator") and "TESSERA_FORKS_COMMANDS" in os.environ
    if "forked" in sys._xoptions:
        _hand_over(_address, _arguments[2:])
    elif _is_command or (_arguments and _arguments[0].endswith("default_worker.py")):
        _hand_over(_address, _arguments)
sys.addaudithook(_opened)
hide_if_asked()
gc.set_threshold(50_000)  # these processes spend most of their life on imports
