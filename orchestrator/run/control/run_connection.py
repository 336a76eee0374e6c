"""Connecting to a run that is under way, through any of its participants, and giving it the orders of its owner.

Commands such as `tessera status` and `tessera stop` call `connect`, which finds the run's Ray cluster. `RunConnection`
then calls the participants' actors by name, without the driver. The *owner* holds the run's signing key, and an *order*
is a signed request on which the voters decide.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from actors.interface.status import MeshStatus
from actors.transport.security.identity import Owner, authority_id
from actors.transport.wire.errors import IdentityError
from checkpoint.storage.user_folders import absolute_path
from orchestrator.config.run_config import ConfigError
from orchestrator.run.local.active_runs import find_owner, find_run
from orchestrator.telemetry.incidents.incident import about

CONFIRM_S = 120.0
"""Time that the voters have to decide on an order of the owner."""
POLL_S = 1.0
ANSWER_S = 10.0
"""Time that the participant which has answered last has for a status request, and then all others together."""
SHORT_ANSWER_S = 1.0
"""The timeout for optional details of a status."""


class DriverWaitsError(ConfigError):
    """A run has had no participant for `seconds`, and its driver is `doing` something about that."""

    def __init__(self, run_id: str, doing: str, seconds: float) -> None:
        super().__init__(f"Run {run_id} has had no participant for {about(seconds)}. Its driver is {doing}.")
        self.run_id = run_id
        self.doing = doing
        self.seconds = seconds


@contextlib.contextmanager
def connect(run_id: str, address: str, via: str = "", *, as_owner: bool = False) -> Iterator[RunConnection]:
    """Connect to the Ray cluster of a run.

    Args:
        run_id: empty for the newest run of this machine.
        address: of the Ray cluster; empty to look it up by the run id.
        via: name of the only participant to ask; empty for any.
        as_owner: for a command that guests cannot give; see `find_run`.

    Raises ConfigError if the run is not found or the cluster refuses the connection.
    """
    source = "--address" if address else "from this machine's list of runs"
    address, run_id = find_run(run_id, address, as_owner=as_owner)
    import ray  # Ray reads its token when it is imported, and find_run may set one

    from orchestrator.run.cluster.connection import connect_to_ray

    connect_to_ray(address, source)
    try:
        yield RunConnection(run_id, address, via)
    finally:
        ray.shutdown()


class RunConnection:
    """The participants of one run on one Ray cluster."""

    def __init__(self, run_id: str, address: str, via: str) -> None:
        self.run_id = run_id
        self.address = address
        self._via = via
        self._last_responder = ""

    def status(self) -> MeshStatus:
        """Return the status that the first responding participant reports; the last responder is asked first.

        Raises ConfigError if no participant answers.
        """
        from orchestrator.run.control.driver_note import DriverNote

        actors = sorted(self.actors().items(), key=lambda entry: entry[0] != self._last_responder)
        if status := self._first_answer(actors[:1]) or self._first_answer(actors[1:]):
            return status
        if not actors and (waiting := self.driver_waits()):
            raise DriverWaitsError(self.run_id, waiting, DriverNote(self.run_id).waited_s())
        who = f"Participant {self._via!r}" if self._via else "No participant"
        verb = "does not answer" if self._via else "answers"
        raise ConfigError(
            f"{who} of run {self.run_id} {verb} at {self.address}. The run may have ended, or still be starting."
        )

    def driver_waits(self) -> str:
        """Return what the run's driver does while it has no participants; empty otherwise."""
        import ray

        from orchestrator.run.control.driver_note import DriverNote

        try:
            return DriverNote(self.run_id).waiting() if ray.is_initialized() else ""
        except ray.exceptions.RayError:  # a local cluster ends right after its run
            return ""

    def layout_remark(self) -> str:
        """Return what a lack of nodes means for the run's stages; empty while it has enough."""
        import ray

        from orchestrator.run.control.driver_note import DriverNote

        try:
            return DriverNote(self.run_id).layout() if ray.is_initialized() else ""
        except ray.exceptions.RayError:  # a local cluster ends right after its run
            return ""

    def stop_driver(self) -> None:
        """Keep the run's driver from starting participants again."""
        import ray

        from orchestrator.run.control.driver_note import DriverNote

        if ray.is_initialized():
            with contextlib.suppress(ray.exceptions.RayError):
                DriverNote(self.run_id).request_stop()

    def _first_answer(self, actors: Sequence[tuple[str, Any]]) -> MeshStatus | None:
        """Ask these participants at the same time; return the first answer, None if there is none in time."""
        import ray

        names: dict[Any, str] = {}
        for name, actor in actors:
            with contextlib.suppress(ray.exceptions.RayError):
                names[actor.status.remote()] = name
        waiting = list(names)
        deadline = time.monotonic() + ANSWER_S
        while waiting:
            ready, waiting = ray.wait(waiting, timeout=max(0.0, deadline - time.monotonic()))
            if not ready:
                return None
            with contextlib.suppress(ray.exceptions.RayError):
                status: MeshStatus = ray.get(ready[0])
                self._last_responder = names[ready[0]]
                return status
        return None

    def statuses(self, timeout_s: float = ANSWER_S) -> list[MeshStatus]:
        """Return the status of each participant that answers in time."""
        return list(self._ask_all("status", timeout_s).values())

    def config_text(self) -> str:
        """Return the config with which the run has begun, as YAML. Raises ConfigError if no participant answers."""
        import ray

        ready, _ = ray.wait([actor.config_text.remote() for actor in self.actors().values()], timeout=ANSWER_S)
        if not ready:
            raise ConfigError(f"No participant of run {self.run_id} answers.")
        return str(ray.get(ready[0]))

    def processor_waits(self) -> dict[str, float]:
        """Return `MeshStatus.processor_waits`. Each participant knows only its own."""
        waits = self._ask_all("processor_wait", SHORT_ANSWER_S)
        return {name: round(share, 2) for name, share in sorted(waits.items()) if share}

    def listen_in_lan(self) -> dict[str, str]:
        """Let participants that are on loopback by default listen for other machines; return name -> `host:port`."""
        return {name: address for name, address in self._ask_all("listen_in_lan", ANSWER_S).items() if address}

    def _ask_all(self, method: str, timeout_s: float) -> dict[str, Any]:
        """Call a method of all participants, and return name -> answer for those that answer in time."""
        import ray

        actors = self.actors().items()
        names = {getattr(actor, method).remote(): name for name, actor in actors}
        if not names:
            return {}
        ready, _ = ray.wait(list(names), num_returns=len(names), timeout=timeout_s)
        answers = {}
        for call in ready:
            with contextlib.suppress(ray.exceptions.RayError):
                answers[names[call]] = ray.get(call)
        return answers

    def actors(self) -> dict[str, Any]:
        """Return the mesh actors of the run's participants by name, sorted, without those that have ended.

        Raises ConfigError if the only participant to ask does not exist.
        """
        import ray
        from ray.util import list_named_actors

        from actors.interface.spec import NAMESPACE

        try:
            listed = list_named_actors(all_namespaces=True)
        except ray.exceptions.RayError:  # a local cluster ends right after its run
            listed = []
        paths = [entry["name"] for entry in listed if entry["namespace"] == NAMESPACE]
        names = {path.split("/")[3]: path for path in paths if _is_mesh_actor(path, self.run_id)}
        if self._via:
            names = {self._via: names[self.checked(self._via, names)]}
        handles: dict[str, Any] = {}
        for name, path in sorted(names.items()):
            with contextlib.suppress(ValueError):  # it ended after it was listed
                handles[name] = ray.get_actor(path, namespace=NAMESPACE)
        return handles

    def checked(self, name: str, existing: dict[str, Any]) -> str:
        """Return `name`. Raises ConfigError, which lists the existing participants, if it is not one of them."""
        if name not in existing:
            names = ", ".join(sorted(existing)) or "none"
            raise ConfigError(f"Run {self.run_id} has no participant {name!r}. Participants here: {names}.")
        return name


def _is_mesh_actor(path: str, run_id: str) -> bool:
    """Whether an actor's name is `tessera/RUN/STAGE/PARTICIPANT`; names of shard actors have a fifth part."""
    return path.startswith(f"tessera/{run_id}/") and path.count("/") == 3


def is_other_owner(ca_pem: bytes, status: MeshStatus | None) -> bool:
    """Whether a run is known to have another authority than this one."""
    return status is not None and bool(status.authority) and status.authority != authority_id(ca_pem)


def load_owner(run_id: str, folder: str, what: str, status: MeshStatus | None = None) -> Owner:
    """Return the owner of a run. Raises ConfigError if its key is not on this machine.

    Args:
        run_id: id of the run.
        folder: with the owner's key; empty for the folder in which the run created it.
        what: the action that only the owner may take, for the message.
        status: of the run. With it, the key of another owner is refused, which participants would only ignore.
    """
    try:
        owner = Owner.load(absolute_path(folder, "--owner") if folder else find_owner(run_id))
        if is_other_owner(owner.ca_pem, status):
            raise IdentityError(f"{owner.folder} has the key of another owner")
    except IdentityError as error:
        raise ConfigError(
            f"Only the run's owner can {what}: {error}. Use --owner to name the folder with the owner's key."
        ) from None
    return owner


def give_order(
    connection: RunConnection, send: Callable[[Any], object], is_decided: Callable[[MeshStatus], bool]
) -> bool:
    """Call `send` with a participant's actor until the status shows the decision. Return False at the deadline."""
    deadline = time.monotonic() + CONFIRM_S
    while not is_decided(status := connection.status()):
        if time.monotonic() > deadline:
            return False
        if actor := connection.actors().get(status.observer):  # each time, since a voter that restarts forgets it
            send(actor)
        time.sleep(POLL_S)
    return True
