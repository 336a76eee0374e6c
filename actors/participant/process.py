"""Runs one participant's control process, from loading its identity to its end. Does not import torch.

`MeshActor` forwards the driver's calls to `ParticipantProcess`. That sets up what needs a real machine (the folder,
keys, TCP transport and Ray shards) and builds the `ParticipantRuntime` on it. Background tasks then enforce the
machine's limits, write the report if the driver is gone, and end the process after the run. *Room* means the resources
that Ray reserves for the shards.

The branches are for these situations:

- Launched: the driver calls `open`, `listen` and `start`. After a crash, Ray starts a new process, in which `come_back`
  makes the same calls with what is in the folder.
- Supervised (`spec.is_supervised`): a driver replaces the participant if its node is lost. It then acts only while
  Ray's head confirms that its node is alive (its *lease*), and heeds warnings that the node is about to go.
- On loopback (`_waits_for_ticket`): a run on one machine listens only there, until a ticket is made or another member
  listens in the local network. `listen_in_lan` then adds that address.
- Without a driver: no poll has come for `DRIVER_LEASE_S`. One participant then writes the report, and renews the run's
  *claim*, which keeps other runs out of the checkpoint store.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import logging
import os
import socket
import time
from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import ray

from actors.faults.inject import injector_for
from actors.faults.log import FaultLog
from actors.interface.direct_links import has_direct_links
from actors.interface.errors import CannotStartError
from actors.interface.listen_address import AUTO
from actors.interface.spec import DirectAccess, ParticipantSpec
from actors.interface.status import MeshStatus, PollAnswer, RunPhase
from actors.limits.allowance import Allowance, keep_limits
from actors.limits.upload_meter import share_uplink, upload_meter
from actors.messaging.gossip_driver import GossipDriver
from actors.messaging.peer_links import MeshTransport
from actors.messaging.receiver import Receiver
from actors.messaging.registry import build_registry
from actors.messaging.tensor_admission import largest_payload, most_kept
from actors.participant.checkpoints import keep_claim
from actors.participant.event_log import EventLog
from actors.participant.fallback_reporter import FallbackReporter
from actors.participant.node_warning import NodeWarning, leave_in_time
from actors.participant.node_watch import watch_node
from actors.participant.own_address import follow_address
from actors.participant.preemption import CLOUDS, POLL_INTERVAL_S, PreemptionNotice
from actors.participant.process_lifetime import CHECK_INTERVAL_S, ProcessLifetime
from actors.participant.processor_watch import ProcessorWatch, read_times
from actors.participant.ray_head_store import RayHeadStore
from actors.participant.restart_ban import ban_restart, is_restart_banned
from actors.participant.runtime import Endpoint, ParticipantRuntime
from actors.participant.storage.participant_folder import ParticipantFolder
from actors.run_events.base import RunEvent
from actors.run_events.participant import AddressChanged, RoomAwaited, StateInDoubt
from actors.run_events.storage import ReportNotWritten
from actors.shards.actor_log import describe_stage
from actors.shards.kernel_files import KernelFiles
from actors.shards.memory_fit import FreeMemory, free_memory, stage_capacity
from actors.shards.ray_group import RayShardGroup
from actors.shards.shard_room import ShardRoom
from actors.shards.shared_tensors import SharedTensors
from actors.shards.trace_files import TraceFiles
from actors.steps.consensus.change_order import ChangeOrder
from actors.steps.consensus.membership_messages import RemoveVoters
from actors.steps.consensus.pardon import Pardon
from actors.steps.protocol import StepProtocol
from actors.transport.connections.address import is_loopback, is_wildcard, join_address, on_loopback, split_address
from actors.transport.connections.messages import Renewal
from actors.transport.connections.profile import PROFILES
from actors.transport.connections.proxy import use_proxy
from actors.transport.connections.sockets import lan_host, own_addresses
from actors.transport.emulation.shaping import Shape
from actors.transport.security.credentials import RunCrypto
from actors.transport.security.identity import Identity, authority_id
from actors.transport.security.vouchers import install_renewal
from actors.transport.tcp import TcpTransport
from actors.transport.wire.errors import IdentityError
from sharding.extensions import Hook

log = logging.getLogger("tessera.participant")
DRIVER_LEASE_S = 10.0
"""The driver polls several times a second. After this time without a poll, a participant writes the report. With less
time, a busy driver and a participant both write; with more, the report is out of date for longer."""
NEWS_WAIT_S = DRIVER_LEASE_S / 2
"""How long a driver that has nothing to show waits in one call."""
SLOW_CHECK_S = 2.0
"""The time between two polls of something that rarely changes, and is not urgent."""
COPY_PAUSE_S = 10.0
"""After this time without a read, the copy of a checkpoint is taken to need nothing more from this process."""
MAX_LAUNCH_S = 600.0
"""Time from the creation of this process to `start`. The driver gives up earlier, so less time ends slow launches. With
more, processes stay longer after a driver that has died."""
TELL_S = 1.0
"""Time between an error that makes a restart necessary and the restart. The driver polls several times in it."""
ROOM_QUIET_S = 5.0
"""Time that Ray has to reserve room for the shards before a user hears of it. It usually takes milliseconds."""
ROOM_TIMEOUT_S = 600.0
"""After this time without room for its shards, a participant gives up. With less time, a participant is lost to another
program's short use of its GPU; with more, one that can never compute stays in the run for longer."""
SUPERVISED_ROOM_TIMEOUT_S = 30.0
"""Replaces `ROOM_TIMEOUT_S` for a participant whose driver then finds room elsewhere, or waits for it."""
_Listening = Callable[[ParticipantSpec, TcpTransport, Callable[[], StepProtocol | None]], None]
_LISTENING: Hook[_Listening] = Hook("actors", "participant_hooks", "listening")
"""Called as soon as the transport listens. The function returns the step protocol once the run has begun here."""
_Announcements = Callable[
    [ParticipantSpec, tuple[str, int], GossipDriver, Callable[[RunEvent], None]], list[Coroutine[Any, Any, None]]
]
_ANNOUNCEMENTS: Hook[_Announcements] = Hook("actors", "participant_hooks", "announcements")
"""Returns the tasks by which a participant is found without gossip. It gets the host and port in the local network."""
_SHOWS_TRAFFIC: Hook[Callable[[ParticipantSpec], bool]] = Hook("actors", "participant_hooks", "shows_traffic")
"""Whether a machine's user sees the day's traffic, which is otherwise counted only under a limit."""


class ParticipantProcess:
    """Owns one participant's identity, transport, runtime and background tasks.

    `open`, `listen` and `start` are called once each, in this order. Everything runs in the caller's event loop.

    Args:
        spec: the participant.
        end_process: called when the run has ended here, or this process cannot take part again.
        restart_process: ends this process so that another one takes its place, with what is on disk.
        room: for its shards, if they have had a head start.
    """

    def __init__(
        self,
        spec: ParticipantSpec,
        end_process: Callable[[], None],
        restart_process: Callable[[], None] = lambda: os._exit(1),
        room: ShardRoom | None = None,
    ) -> None:
        self._room = room
        self._folder = ParticipantFolder(spec)
        self._spec = dataclasses.replace(spec, folder=str(self._folder.path))
        self.traces = TraceFiles(self._spec.folder)
        self.kernels = KernelFiles(self._spec.folder)
        self._end_process = end_process
        self._restart_process = restart_process
        self._log = EventLog(spec.name)
        machine = hashlib.sha256(f"{spec.run_id} {socket.gethostname()}".encode())  # reports are shared
        self.processors = ProcessorWatch(spec.name, machine.hexdigest()[:8], self._log.add)
        self._identity: Identity | None = None
        self._authority = ""
        self._endpoint: Endpoint | None = None
        self._tcp: TcpTransport | None = None
        self._lan_address = ("", 0)
        """Host and port at which its local network reaches it."""
        self._waits_for_ticket = False
        """Whether it listens on loopback only because nobody has asked for another address; see `listen_in_lan`."""
        self._added: dict[str, str] = {}
        """Host -> `host:port` at which it listens beside loopback."""
        self._adding = asyncio.Lock()
        self._uploads = upload_meter(spec.limits, spec.offered_relay_mbps, self._spec.folder)
        self._uploaded_before = self._uploads.total() if self._uploads else 0
        """Earlier processes of this participant have counted these bytes."""
        self._own_mbps, self._relay_mbps = spec.limits.divide_uplink(spec.offered_relay_mbps)
        self._runtime: ParticipantRuntime | None = None
        self.memory_at_start: FreeMemory | None = None
        """What was free on this machine before its shards were built."""
        self._polled_at = time.monotonic()
        self._stays_until = 0.0
        self._tasks: list[asyncio.Task[None]] = []
        self._warning = NodeWarning()
        self._report_problem = ""
        """Why the report could not be written last time; empty if it was."""

    async def come_back(self) -> None:
        """Take part again without a driver: Ray has started this process because the one before died."""
        try:
            if self._spec.faults:  # an injected fault may keep this machine off for a while
                faults = FaultLog(Path(self._spec.faults_folder))
                await asyncio.sleep(faults.away_s(self._spec.faults, self._spec.name))
            if self._spec.is_supervised and await asyncio.to_thread(is_restart_banned):
                raise RuntimeError("its disk lacks its newest votes")
            _, _, has_certificate = await self.open()
            if not has_certificate:
                raise RuntimeError("its certificate is not on this machine")
            await self.listen(b"", b"")
            await self.start(list(self._spec.site.contacts), self._folder.site_addresses)
        except Exception as error:
            log.error("%s cannot take part again: %s", self._spec.name, error)
            self._end_process()

    async def end_unless_started(self) -> None:
        """End the process if the driver has died during the launch. Otherwise it would stay forever."""
        await asyncio.sleep(MAX_LAUNCH_S)
        if self._runtime is None:
            self._folder.remove()
            self._end_process()

    async def open(self, *, new_run: bool = False) -> tuple[str, bytes, bool]:
        """Load or make the identity; return (peer id, public key, whether it has a certificate).

        new_run: the run begins, so that files of an earlier run of the same name are deleted.
        """
        await self._folder.open(new_run=new_run)
        identity = self._identity = Identity.load_or_create(self._folder.path)
        self._polled_at = time.monotonic()
        return identity.peer_id, identity.public_key, identity.has_certificate

    async def listen(self, cert_pem: bytes, ca_pem: bytes) -> str:
        """Install the certificate (empty: keep the one in the folder) and listen; return the `host:port` for others."""
        identity = _opened(self._identity)
        spec = self._spec
        emulate = self._spec.emulate
        if cert_pem:
            identity.install(cert_pem, ca_pem)
        # 1. Build the transport. It is shaped if the settings emulate a slow link, or limit the upload rate.
        up_mbps = min((rate for rate in (emulate.up_mbps, self._own_mbps) if rate), default=0.0)
        shape = Shape(up_mbps, emulate.down_mbps, emulate.delay_ms, emulate.jitter_ms, seed=spec.train.seed)
        shaped = any((shape.up_mbps, shape.down_mbps, shape.delay_ms, shape.jitter_ms))
        receiver = Receiver(self._log.add)
        use_proxy(spec.mesh.proxy)
        transport = TcpTransport(
            identity,
            spec.run_id,
            build_registry(spec),
            receiver,
            PROFILES[spec.mesh.profile],
            shape if shaped else None,
            max_payload=largest_payload(spec),
            max_kept=most_kept(spec),
            gossip=receiver.gossip,
        )
        transport.new_activation = SharedTensors().new
        # 2. Choose the host, and listen. `is_open` means that other machines have to reach this participant.
        node_host = ray.util.get_node_ip_address()
        is_open = spec.address.expects_other_machines or spec.mesh.lan_discovery or spec.mesh.rendezvous
        if is_open and is_loopback(node_host):  # a Ray cluster that was started for this run
            node_host = lan_host() or node_host
        host = node_host if spec.address.host == AUTO else spec.address.host
        try:
            bound = await self._listen_at(host, transport)
        except OSError as error:
            raise CannotStartError(
                f"{spec.name} cannot listen at {join_address(host, spec.address.port)}: {error.strerror or error}. End "
                "the program that uses this port, or choose another address with `mesh.listen`"
            ) from error
        self._endpoint = Endpoint(transport, receiver, spec.address.advertised(bound, node_host))
        self._lan_address = (node_host if is_wildcard(host) else host, split_address(bound)[1])
        # 3. Set what it does for others (relaying, speed tests), and attach to the relays through which they reach it.
        transport.relayed.limit(self._relay_mbps * 125e3, spec.mesh.relay_gb_per_day * 1e9)
        transport.gossip.speed_tests.allowed = not (spec.limits.up_mbps or spec.limits.gb_per_day)
        for listening in _LISTENING.all():
            listening(spec, transport, lambda: self._runtime.protocol if self._runtime is not None else None)
        transport.on_renewal = self._take_renewal
        self._tcp = transport
        transport.relayed.hidden = not self._endpoint.address
        self._waits_for_ticket = is_loopback(host) and spec.address.host == spec.address.advertised_host == AUTO
        for relay in dict.fromkeys(filter(None, (spec.mesh.relay, *spec.mesh.relays))):
            transport.listen_at_relay(relay, is_host=not spec.mesh.has_ticket)
        if self._folder.was_in_lan:
            await self.listen_in_lan()
        return self.address()

    async def listen_in_lan(self) -> str:
        """Listen at the machine's address beside loopback, and publish it; return that `host:port`.

        Returns an empty text and changes nothing if a setting or the Ray cluster has chosen the address, or if the
        machine has only loopback.
        """
        if not self._waits_for_ticket or not (host := lan_host() or own_addresses().get("IPv6")):
            return ""
        async with self._adding:
            if host not in self._added:
                try:
                    self._added[host] = await self._listen_beside_loopback(host)
                except OSError as error:
                    log.warning("%s cannot listen at %s: %s", self._spec.name, host, error)
                    return ""
        if (address := self._added[host]) != self.address():
            self._endpoint = dataclasses.replace(_opened(self._endpoint), address=address)
            self._folder.save_in_lan()
            if self._runtime is not None:
                self._runtime.gossip.update(addresses=(f"tcp:{address}",))
                self._log.add(AddressChanged(self._spec.name, address))
        return address

    async def _listen_beside_loopback(self, host: str) -> str:
        """Listen at `host` too, on the same port if that is free, so that a ticket is still right after a restart."""
        with contextlib.suppress(OSError):
            return await _opened(self._tcp).listen(host, self._lan_address[1])
        return await _opened(self._tcp).listen(host, 0)

    async def _listen_at(self, host: str, transport: MeshTransport) -> str:
        """Listen at the configured port, else at the previous process's port if it is free, else at any.

        If all participants restart at once, each knows only the others' previous ports.
        """
        if self._spec.address.port:
            return await transport.listen(host, self._spec.address.port)
        if (port := self._folder.port) is not None:
            with contextlib.suppress(OSError, ValueError, OverflowError):
                return await transport.listen(host, port)
        address = await transport.listen(host, 0)
        self._folder.save_port(split_address(address)[1])
        return address

    def listening_at(self) -> dict[str, str]:
        """Return its advertised address and the one inside its own network, each with its peer id."""
        both = (self.address(), join_address(*self._lan_address))
        return dict.fromkeys(filter(None, both), _opened(self._identity).peer_id)

    async def start(self, bootstrap: list[str], site_addresses: dict[str, str] | None = None) -> None:
        """Find the mesh through these addresses, and take part; the shards are built in the background.

        site_addresses: what `listening_at` returns at all participants of this site.
        """
        # 1. Settle the addresses, before the runtime publishes this participant's record in gossip.
        self._folder.save_site_addresses(site_addresses or {})
        for address, peer_id in (site_addresses or {}).items():
            _opened(self._tcp).known.add(address, peer_id)
            _opened(self._tcp).known.at_site[peer_id] = address  # the inside one comes last
        if not all(map(on_loopback, bootstrap)):  # before its first record, so that no guest sees a loopback address
            await self.listen_in_lan()
        identity = _opened(self._identity)
        endpoint = _opened(self._endpoint)
        self._authority = authority_id(identity.ca_path.read_bytes())
        if has_direct_links(self._spec):
            is_private = is_loopback(self._spec.address.host)
            host = "127.0.0.1" if is_private else ray.util.get_node_ip_address()
            self._spec = replace(self._spec, direct=DirectAccess(host, endpoint.transport.peer_id))
        spec = self._spec
        # 2. Build the runtime, and start it.
        room = self._room or ShardRoom(spec.actor_name, spec.needs)

        def make_shards(served: ParticipantSpec, on_lost: Callable[[str], None], number: int) -> RayShardGroup:
            rendezvous = self._folder.new_rendezvous() if served.local.world_size > 1 else ""
            return RayShardGroup(served, room, rendezvous, on_lost, number)

        crypto = RunCrypto(identity, spec.run_id)
        self.memory_at_start = free_memory()
        capacity = stage_capacity(spec, self.memory_at_start)
        runtime = self._runtime = ParticipantRuntime(
            self._spec,
            endpoint,
            crypto,
            self._log,
            make_shards,
            make_faults=injector_for,
            broken=self._restart,
            capacity=capacity,
            machine=_machine_id(),
            head=RayHeadStore(spec, self._authority) if spec.is_supervised else None,
        )
        if not self._waits_for_ticket:  # otherwise it listens at single addresses, and could not follow to another one
            _opened(self._tcp).gossip.outside = follow_address(endpoint.address, runtime.gossip, self._log.add)
        if spec.is_supervised:
            runtime.allow_votes_in_memory(ban_restart)
            watch_node(asyncio.get_running_loop(), runtime.renew_lease, partial(self.warn, "Ray drains its node"))
        runtime.start(tuple(bootstrap))
        # 3. Start the background tasks, which `end` cancels.
        self._tasks.append(asyncio.create_task(self._watch(runtime)))
        self._tasks.append(asyncio.create_task(self._watch_processors(runtime)))
        self._tasks.append(asyncio.create_task(self._wait_for(room, runtime)))
        self._tasks.append(asyncio.create_task(keep_claim(self._spec, lambda: self._renews_claim(runtime))))
        if self._waits_for_ticket:
            self._tasks.append(asyncio.create_task(self._follow_into_lan(runtime)))
        if self._spec.mesh.preemption_notice != "none":
            self._tasks.append(asyncio.create_task(self._leave_on_notice()))
        shows_traffic = any(shows(spec) for shows in _SHOWS_TRAFFIC.all())
        allowance = Allowance(spec.limits, self._folder.path.parent, always_counts=shows_traffic)
        self._tasks.append(asyncio.create_task(keep_limits(allowance, self._sent_bytes, self.leave)))
        if self._uploads is not None and self._own_mbps and "://" in spec.checkpoint.url:
            self._tasks.append(asyncio.create_task(share_uplink(self._uploads, _opened(self._tcp).charge_uplink)))
        for announcements in _ANNOUNCEMENTS.all():
            self._tasks += map(
                asyncio.create_task, announcements(spec, self._lan_address, runtime.gossip, self._log.add)
            )

    def _renews_claim(self, runtime: ParticipantRuntime) -> bool:
        """Whether this participant renews the run's claim of its store, which no driver does for it.

        A run that has lost its Ray head stops renewing, so that the next start of its command can use the store.
        """
        has_head = time.monotonic() < runtime.lease_until
        return has_head and (self._driver_is_gone or self._spec.mesh.joins) and runtime.keeps_report

    def stay_for_copy(self) -> None:
        """Do not end while checkpoints are read from this disk: a node that drains goes with its last process."""
        self._stays_until = time.monotonic() + COPY_PAUSE_S

    async def _follow_into_lan(self, runtime: ParticipantRuntime) -> None:
        """Listen in the local network once another member does: this one may have been away when a ticket was made."""
        while all(on_loopback(member.address) for member in runtime.gossip.view.members if member.address):  # noqa: ASYNC110
            await asyncio.sleep(SLOW_CHECK_S)
        await self.listen_in_lan()

    def _restart(self, why: StateInDoubt) -> None:
        """Restart after the driver has had time to learn the reason."""
        log.error("%s", why.sentence)
        self._log.add(why)
        asyncio.get_running_loop().call_later(TELL_S, self._restart_process)

    async def _wait_for(self, room: ShardRoom, runtime: ParticipantRuntime) -> None:
        """Wait until this machine has room for the shards. Report a long wait, and give up after some time.

        Another program may have taken the room while this process was started.
        """
        if await room.wait(ROOM_QUIET_S):
            return
        timeout_s = SUPERVISED_ROOM_TIMEOUT_S if self._spec.is_supervised else ROOM_TIMEOUT_S
        self._log.add(RoomAwaited(self._spec.name, str(room.needs), timeout_s))
        if await room.wait(timeout_s):
            return
        if self._spec.is_supervised:
            self._end_process()
        else:
            reason = f"{self._spec.name} has waited {ROOM_TIMEOUT_S:g} s until its machine has {room.needs} free"
            # Before the run has begun here, this is a failure. Later, the run can go on without this participant.
            give_up = runtime.fail if runtime.protocol is None else runtime.leave
            give_up(reason)

    async def _watch_processors(self, runtime: ParticipantRuntime) -> None:
        """Measure CPU contention, from the first step on: while shards import torch, any machine is busy."""
        while runtime.log.ended_at is None:
            if runtime.phase() is not RunPhase.STARTING:
                times = await asyncio.to_thread(read_times, [os.getpid(), *runtime.shard_processes()])
                self.processors.take(time.monotonic(), times)
            await asyncio.sleep(self.processors.interval_s)

    async def _leave_on_notice(self) -> None:
        await PreemptionNotice(self._spec.mesh.preemption_notice, self._spec.mesh.preemption_url).wait()
        cloud = self._spec.mesh.preemption_notice
        self.warn(f"{cloud} takes this spot instance back", CLOUDS[cloud].notice_s - POLL_INTERVAL_S)

    def _sent_bytes(self) -> int:
        sent = _opened(self._endpoint).transport.sent
        uploaded = self._uploads.total() - self._uploaded_before if self._uploads else 0
        return sum(sent.by_class.values()) + _opened(self._tcp).relayed.relayed_bytes + uploaded

    async def _watch(self, runtime: ParticipantRuntime) -> None:
        """Write the report if no driver does, and end the process after the run."""
        reporter = FallbackReporter(self._spec)
        lifetime = ProcessLifetime(time.monotonic())
        while not lifetime.is_over(runtime, time.monotonic()) or time.monotonic() < self._stays_until:
            is_watched = runtime.log.ended_at is None and not self._driver_is_gone
            await asyncio.sleep(SLOW_CHECK_S if is_watched else CHECK_INTERVAL_S)
            if self._driver_is_gone:
                await self._write_report(reporter, runtime)
        await self.traces.wait_until_fetched()
        try:
            await runtime.close()
        except Exception:
            log.exception("%s cannot close its links and shards, which end with its process", self._spec.name)
        self._folder.remove()
        self._end_process()

    @property
    def _driver_is_gone(self) -> bool:
        return time.monotonic() - self._polled_at > DRIVER_LEASE_S

    async def _write_report(self, reporter: FallbackReporter, runtime: ParticipantRuntime) -> None:
        """Write the report; a full disk does not end the training."""
        try:
            if (news := reporter.snapshot(runtime)) is not None:
                await asyncio.to_thread(reporter.write, news)
                if news.keeps_report:
                    for extension in runtime.extensions:
                        await extension.write_report()
                self._report_problem = ""
        except Exception as error:
            problem = f"{type(error).__name__}: {error}"
            reported = self._report_problem
            self._report_problem = problem
            if problem != reported:  # it is tried again every half second
                log.warning("%s cannot write the report: %s", self._spec.name, error)
                self._log.add(ReportNotWritten(problem))

    # Questions and orders

    def poll(self, era: int, step: int, event: int, slot: int = 0) -> PollAnswer:
        """Return commits from `step` of `era` on, events after number `event`, and decisions after `slot`.

        Called by a driver that lives.
        """
        self._polled_at = time.monotonic()
        runtime = self._runtime
        if runtime is None:
            return self._log.news(None, era, step, event, slot)
        runtime.fetch_details(era, step, among_others=True)
        return replace(self._log.news(runtime.protocol, era, step, event, slot), standstill=runtime.standstill())

    async def await_news(self, era: int, step: int, event: int, slot: int) -> tuple[PollAnswer, MeshStatus | None]:
        """Wait until `poll` has news, or for `NEWS_WAIT_S`. Return its answer, and the status once there is one."""
        if not self.poll(era, step, event, slot).has_news:
            await self._log.next_entry(NEWS_WAIT_S)
        return self.poll(era, step, event, slot), None if self._runtime is None else self.status()

    def describe(self) -> str:
        """Return its present stage and step, for Ray's dashboard. Any thread may call it."""
        runtime = self._runtime
        protocol = None if runtime is None else runtime.protocol
        if runtime is None or protocol is None:
            return f"{describe_stage(self._spec.stage)}, starting"
        stage = describe_stage(runtime.shards.stage)
        if not self._spec.trains or not protocol.started:
            return stage
        return f"{stage}, step {protocol.step + 1}"

    def address(self) -> str:
        """Return host:port; empty before it listens."""
        return self._endpoint.address if self._endpoint is not None else ""

    async def ask(self, request: object) -> object | None:
        """Return the answer of the extension to which a request belongs; None if this run has none, or not yet."""
        return None if self._runtime is None else await self._runtime.ask(request)

    def status(self) -> MeshStatus:
        """Return what `tessera status` prints."""
        unwatched_s = time.monotonic() - self._polled_at if self._driver_is_gone else 0.0
        return replace(_opened(self._runtime).status(), authority=self._authority, without_driver_s=unwatched_s)

    def stop(self, reason: str, *, save: bool = False, failed: bool = False) -> bool:
        """End the whole run; see `ParticipantRuntime.stop`. Returns False for a guest, which may not."""
        if not self._spec.site.manages:
            return False
        if self._runtime is not None:
            self._runtime.stop(reason, save=save, failed=failed)
        else:
            self._log.never_began(reason, stopped=not failed)
        return True

    def leave(self, reason: str) -> None:
        """Finish the work under way, leave the committed view, and then the mesh."""
        if self._runtime is not None:
            self._runtime.leave(reason)
        else:
            self._end_process()

    def warn(self, reason: str, notice_s: float) -> None:
        """Leave, because this node will go within `notice_s`. If supervised, save the stage in time if need be.

        Of several warnings, the one with the earliest end counts.
        """
        if self._runtime is None or not self._spec.is_supervised:
            self.leave(reason)
        elif self._warning.take(self._runtime, asyncio.get_running_loop().time(), notice_s, reason):
            self._tasks.append(asyncio.create_task(leave_in_time(self._runtime, self._warning)))

    def interrupt(self, reason: str) -> None:
        """See `ParticipantRuntime.interrupt`."""
        if self._runtime is not None:
            self._runtime.interrupt(reason)
        else:
            self._end_process()

    def nodes_silent(self, names: list[str]) -> None:
        """See `GossipDriver.nodes_silent`."""
        if self._runtime is not None:
            self._runtime.gossip.nodes_silent(names)

    def revoke(self, statements: list[bytes]) -> None:
        """Revoke invitations; the run's owner has signed each statement."""
        _opened(self._runtime).revoke(statements)

    def ticket_credentials(self) -> dict[str, bytes]:
        """Return name -> certificates of the voters that have come with a ticket."""
        return {record.name: record.credential for record in _opened(self._runtime).voters_with_tickets()}

    def send_renewals(self, certificates: dict[str, bytes]) -> None:
        """Pass on renewed certificates to the voters of these names."""
        for record in _opened(self._runtime).voters_with_tickets():
            if record.name == self._spec.name and record.name in certificates:
                self._take_renewal(certificates[record.name])
            elif record.name in certificates:
                _opened(self._tcp).asides.tell(record.peer_id, Renewal(certificates[record.name]))

    def _take_renewal(self, certificate: bytes) -> None:
        identity = _opened(self._identity)
        try:
            install_renewal(identity, certificate)
            _opened(self._tcp).tls.reload()
            _opened(self._runtime).gossip.show_credential(RunCrypto(identity, self._spec.run_id).credential)
        except (IdentityError, OSError) as error:  # any member can send one, and the owner tries again
            log.debug("%s does not take a renewed certificate: %s", self._spec.name, error)

    def pardon(self, pardon: Pardon) -> None:
        """Give the voters a pardon that the run's owner has signed."""
        _opened(self._runtime).pardon(pardon)

    def change_settings(self, order: ChangeOrder) -> None:
        """Give the voters a change of settings that the run's owner has signed."""
        _opened(self._runtime).change_settings(order)

    def remove_voters(self, view_number: int, voters: dict[str, int], signature: str) -> None:
        """Remove permanently lost voters from the quorum; signed by the run's owner."""
        if self._runtime is not None:
            self._runtime.remove_voters(RemoveVoters(view_number, voters, signature))

    async def end(self) -> None:
        """Release everything; the caller kills the actor afterwards."""
        for task in self._tasks:
            task.cancel()
        if self._runtime is not None:
            await self._runtime.close()
        elif self._endpoint is not None:
            await self._endpoint.transport.close()
        await asyncio.to_thread(self._folder.remove)

    async def remove_files(self) -> None:
        """Delete what is not needed after the run; the caller kills the actor afterwards."""
        if self._runtime is not None:
            self._runtime.shards.close()  # they write states
        await asyncio.to_thread(self._folder.remove)


def _machine_id() -> str:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_text()  # many machines have the same name
    except OSError:
        return socket.gethostname()


def _opened[Part](part: Part | None) -> Part:
    """Return the part. Raises RuntimeError if this participant has not got so far."""
    if part is None:
        raise RuntimeError("this participant has not started yet")
    return part
