"""A participant on Ray: a detached actor whose process runs a `ParticipantProcess`. Does not import torch.

The actor's methods are not async, and `ParticipantProcess` has its event loop in another thread. Otherwise this process
could not handle SIGTERM: Ray ends the process of an actor with async methods at once.

This module imports the protocols late. A newcomer starts its shards first, and a driver needs none of them.
"""

from __future__ import annotations

import asyncio
import os
import signal
import threading
from collections.abc import Callable, Coroutine, Sequence
from typing import TYPE_CHECKING, Any

import ray

from actors.interface.errors import DiedAtStartError
from actors.interface.node_loss import ASSUMED_NOTICE_S
from actors.shards.actor_signals import IdleWorker, unblock_signals
from actors.shards.loading import without_collection

if TYPE_CHECKING:
    from actors.interface.packed import Packed
    from actors.interface.spec import ParticipantSpec
    from actors.interface.status import MeshStatus, PollAnswer
    from actors.shards.memory_fit import FreeMemory
    from actors.shards.shard_room import HeadStart
    from actors.steps.consensus.change_order import ChangeOrder
    from actors.steps.consensus.pardon import Pardon
    from actors.steps.consensus.proof import ProvenDecision

MAX_CALLS = 64
"""Ray calls that are answered at the same time; others wait."""
KEPT_HEAP = 128 << 20
"""Bytes of freed heap that are kept for the chunks of an average. Without them, each chunk costs page faults."""
SIGTERM_WAIT_S = 5.0
"""Time between SIGTERM and leaving. A scheduler signals the driver, too, which stops the whole run within it."""


@ray.remote(num_cpus=0, max_restarts=-1, max_concurrency=MAX_CALLS)
class MeshActor:
    """The control process of one participant: identity, links, gossip and the step protocol.

    The driver's launcher creates it, and calls `open`, `listen` and `start` in that order. From then on the participant
    needs no calls: drivers only `poll` it and pass on users' commands. Ray runs these calls in threads, and those that
    touch the protocols hand their work to the one event loop and wait for it. An error there reaches the caller as a
    RayTaskError.

    Nothing may block that loop, and this process must not import torch, because peers take a silent process for dead.
    Ray restarts a killed actor without limit, and the new process comes back from the participant's folder by itself.
    """

    def __init__(self, packed: Packed[ParticipantSpec], head_start: HeadStart | None = None) -> None:
        room = None if head_start is None else head_start.begin()
        with without_collection():
            from actors.participant.own_store import with_own_store
            from actors.participant.process import ParticipantProcess
            from actors.shards.actor_log import keep_logging
            from sharding.zero.heap import keep_heap

            spec = packed.unpack()
        keep_heap(KEPT_HEAP)
        context = ray.get_runtime_context()
        me = context.current_actor
        self._spec = spec
        self._loop = asyncio.SelectorEventLoop()  # not uvloop, which Ray installs if it is there
        self._own_spec = with_own_store(spec, context.get_node_id())
        self._process = ParticipantProcess(self._own_spec, lambda: ray.kill(me, no_restart=True), room=room)
        self._is_restarted = bool(context.was_current_actor_reconstructed)
        self._is_stopping = False
        self._listen_for_signals()
        threading.Thread(target=self._loop.run_forever, name="mesh", daemon=True).start()
        self._idle = IdleWorker()
        begin = self._process.come_back if self._is_restarted else self._process.end_unless_started
        asyncio.run_coroutine_threadsafe(begin(), self._loop)
        keep_logging(self._process.describe)

    def __repr__(self) -> str:
        """Describe the actor for Ray's dashboard, which reads this only once. The log shows later changes of stage."""
        from actors.shards.actor_log import describe_stage

        stage = self._spec.stage
        place = f"began in {describe_stage(stage)}" if stage.assigned else "newcomer, whose stage is in its log"
        ranks = self._spec.local.world_size
        return f"{place}, {'rank 0' if ranks == 1 else f'ranks 0-{ranks - 1}'}"

    def _listen_for_signals(self) -> None:
        """Leave the run at SIGTERM, which a machine sends before it shuts down.

        Python runs signal handlers in the main thread, which may be inside Ray. So a thread waits for the byte that the
        signal writes into a pipe.
        """
        unblock_signals()
        signal.signal(signal.SIGTERM, lambda number, frame: None)
        reading, writing = os.pipe()
        os.set_blocking(writing, False)
        signal.set_wakeup_fd(writing, warn_on_full_buffer=False)

        def listen() -> None:
            while number := os.read(reading, 1):
                if number[0] == signal.SIGTERM:
                    self._loop.call_soon_threadsafe(self._loop.call_later, SIGTERM_WAIT_S, self._leave_unless_stopping)

        threading.Thread(target=listen, name="signals", daemon=True).start()

    def _leave_unless_stopping(self) -> None:
        if not self._is_stopping:
            self._process.warn("its process was asked to end (SIGTERM)", ASSUMED_NOTICE_S - SIGTERM_WAIT_S)

    def _check_not_restarted(self) -> None:
        """Refuse a call of the launch in a process that has missed the earlier ones, and starts by itself."""
        if self._is_restarted:
            raise DiedAtStartError(f"The process of {self._spec.name} died")

    def _wait(self, work: Coroutine[Any, Any, Any]) -> Any:
        """Run a coroutine in the event loop; return its result or raise its error."""
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    def _call(self, work: Callable[[], Any]) -> Any:
        """Call a function in the event loop."""

        async def run() -> Any:
            return work()

        return self._wait(run())

    def open(self, *, new_run: bool = False) -> tuple[str, bytes, bool]:
        """Load or make the identity; return (peer id, public key, whether it has a certificate).

        Raises CannotStartError if this machine cannot use the run's checkpoint store.
        """
        from actors.participant.checkpoints import check_store

        self._check_not_restarted()
        check_store(self._own_spec)
        opened: tuple[str, bytes, bool] = self._wait(self._process.open(new_run=new_run))
        return opened

    def listen(self, cert_pem: bytes, ca_pem: bytes) -> str:
        """Install the certificate (empty: keep the one in the folder) and listen; return host:port."""
        self._check_not_restarted()
        return str(self._wait(self._process.listen(cert_pem, ca_pem)))

    def free_memory(self) -> FreeMemory:
        """Return the free memory of this machine and its GPUs."""
        from actors.shards.memory_fit import free_memory

        return free_memory()

    def memory_at_start(self) -> FreeMemory | None:
        """Return what was free before this participant built its stage; None before it has started."""
        return self._process.memory_at_start

    def listening_at(self) -> dict[str, str]:
        """See `ParticipantProcess.listening_at`."""
        self._check_not_restarted()
        return self._process.listening_at()

    def start(self, bootstrap: list[str], site_addresses: dict[str, str] | None = None) -> None:
        """Find the mesh through these addresses, and take part; the shards are built in the background."""
        self._check_not_restarted()
        self._wait(self._process.start(bootstrap, site_addresses))

    def poll(self, era: int, step: int, event: int, slot: int) -> PollAnswer:
        """Return new commits, events and decisions. Also the driver's heartbeat; see `ParticipantProcess.poll`."""
        self._idle.wake()
        answer: PollAnswer = self._call(lambda: self._process.poll(era, step, event, slot))
        return answer

    def await_news(self, era: int, step: int, event: int, slot: int) -> tuple[PollAnswer, MeshStatus | None]:
        """Answer `poll` and `status` as soon as there is news; see `ParticipantProcess.await_news`."""
        answer: tuple[PollAnswer, MeshStatus | None] = self._wait(self._process.await_news(era, step, event, slot))
        return answer

    def stop(self, reason: str, *, save: bool = True, failed: bool = False) -> bool:
        """Begin to end the whole run; return whether this participant may. See `ParticipantRuntime.stop`."""
        self._is_stopping = bool(self._call(lambda: self._process.stop(reason, save=save, failed=failed)))
        return self._is_stopping

    def shut_down(self, reason: str) -> float:
        """Do what the site's driver would do at SIGTERM: stop the run with a last checkpoint, go away or leave.

        Return the seconds that the last checkpoint may take.
        """
        from actors.interface.site import OnSignal
        from actors.interface.spec import step_setup
        from actors.steps.recovery.deadlines import longest_stop_s

        if self._spec.site.on_signal is OnSignal.STOP_RUN:
            self.stop(reason)
        elif self._spec.site.is_awaited:
            self.interrupt(reason)
        else:
            self.leave(reason)
        setup = step_setup(self._spec)
        return longest_stop_s(setup.min_timeout_s, setup.stage_bytes)

    def address(self) -> str:
        """Return host:port; empty before it listens."""
        return str(self._call(self._process.address))

    def listen_in_lan(self) -> str:
        """Let other machines connect, for a ticket; see `ParticipantProcess.listen_in_lan`."""
        return str(self._wait(self._process.listen_in_lan()))

    def leave(self, reason: str) -> None:
        """Finish the work under way, leave the committed view, and then the mesh."""
        self._call(lambda: self._process.leave(reason))

    def interrupt(self, reason: str) -> None:
        """Give up the step under way, save the one before, and end. This participant is expected back."""
        self._is_stopping = True
        self._call(lambda: self._process.interrupt(reason))

    def nodes_silent(self, names: list[str]) -> None:
        """Pass on the driver's report that no process answers on the nodes of these participants."""
        self._call(lambda: self._process.nodes_silent(names))

    def revoke(self, statements: list[bytes]) -> None:
        """Revoke invitations; the run's owner has signed each statement."""
        self._call(lambda: self._process.revoke(statements))

    def ticket_credentials(self) -> dict[str, bytes]:
        """Return name -> certificates of the voters that have come with a ticket."""
        return dict(self._call(self._process.ticket_credentials))

    def send_renewals(self, certificates: dict[str, bytes]) -> None:
        """Pass on renewed certificates to the voters of these names."""
        self._call(lambda: self._process.send_renewals(certificates))

    def pardon(self, pardon: Pardon) -> None:
        """Send the voters the owner's signed pardon, which readmits a member that was convicted of wrong work."""
        self._call(lambda: self._process.pardon(pardon))

    def change_settings(self, order: ChangeOrder) -> None:
        """Give the voters a change of settings that the run's owner has signed."""
        self._call(lambda: self._process.change_settings(order))

    def remove_voters(self, view_number: int, voters: dict[str, int], signature: str) -> None:
        """Remove permanently lost voters from the quorum; signed by the run's owner."""
        self._call(lambda: self._process.remove_voters(view_number, voters, signature))

    def status(self) -> MeshStatus:
        """Return what `tessera status` prints."""
        status: MeshStatus = self._call(self._process.status)
        return status

    def ask(self, request: object) -> Any:
        """Pass a request to the extension that defines its class; see `ParticipantProcess.ask`."""
        self._idle.wake()  # a user may be waiting for this call
        return self._wait(self._process.ask(request))

    def processor_wait(self) -> float:
        """Return the fraction of time that it waits for a CPU (run queue or throttling); 0 without contention."""
        return self._process.processors.share

    def config_text(self) -> str:
        """Return the run's config as YAML, for tickets."""
        return self._spec.config_text

    def spec(self) -> ParticipantSpec:
        """Return what this participant was created with, for a driver that takes the place of its first one."""
        return self._spec

    def compiled_kernels(self) -> bytes:
        """Return what its shards have compiled, for a newcomer; nothing while they have not."""
        return self._process.kernels.offered()

    def take_kernels(self, *donated: bytes) -> None:
        """Take the `compiled_kernels` of other participants, between `open` and `start`."""
        self._process.kernels.take(donated)

    def traces(self) -> list[str]:
        """Return the names of the profiler's traces that the driver has yet to fetch."""
        return self._process.traces.names()

    def read_trace(self, name: str, offset: int) -> bytes:
        """Return a chunk of a trace; nothing at its end."""
        return self._process.traces.read(name, offset)

    def delete_trace(self, name: str) -> None:
        """Delete a trace that the driver has stored."""
        self._process.traces.delete(name)

    def on_disk(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Call a function of `node_folders.py` on this node. Unlike a task, that also works while the node drains."""
        from actors.participant.storage.node_folders import read_copy

        if function is read_copy:
            self._process.stay_for_copy()
        return function(*arguments)

    def written_decisions(self, after: int) -> Sequence[ProvenDecision]:
        """See `ReportSinkOpener.written_decisions`."""
        return () if self._spec.sink is None else self._spec.sink.written_decisions(after)

    def end(self) -> None:
        """Release everything; the caller kills the actor afterwards."""
        self._wait(self._process.end())

    def remove_files(self) -> None:
        """Delete what is not needed after the run; the caller kills the actor afterwards."""
        self._wait(self._process.remove_files())
