"""Checks of this machine: memory, processor, folders, its own connection, and packages. Nothing is sent.

`checkup.py` calls them for `tessera doctor`, and some of them before a machine hosts or joins a run. Each yields
`Finding`s, with a remedy if something is wrong.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import math
import os
import platform
import resource
import shutil
import tempfile
from collections.abc import Callable, Iterator
from importlib import metadata
from pathlib import Path

import psutil
from packaging.requirements import Requirement

from actors.participant.storage.state_dir import state_folder
from actors.transport.connections.proxy import PROXY_S, VARIABLES, Proxy, own_ways, variable
from actors.transport.connections.proxy_url import means_no_proxy
from actors.transport.connections.sockets import own_addresses
from checkpoint.storage.free_space import WINDOWS_DRIVE, free_bytes
from checkpoint.storage.written_paths import UnusableFolderError
from orchestrator.config.home_threads import allowed_cores, available_memory
from orchestrator.config.local_checks import variants
from orchestrator.config.run_config import RunConfig
from orchestrator.data.tokens.tokenised import cache_folder
from orchestrator.environment.installation.versions import version_line
from orchestrator.run.doctor.finding import Finding, Level, good
from orchestrator.telemetry.format.text import size
from sharding.devices import UnusableGpuError, is_wsl
from sharding.measurement.amd import AMD_DRIVER, has_rocm_torch
from sharding.measurement.nvidia import find_driver

MIN_MEMORY = 2_000_000_000
"""The minimum memory, in bytes. The processes of a participant take about one GB before they have any part of a
model."""
MIN_DISK = 1_000_000_000
"""The minimum free disk space, in bytes. Tokenised corpora, snapshots and Ray's logs need room."""
MIN_FILES = 4096
"""Open files of one process. Ray recommends more for large clusters."""
SHARED_MEMORY = Path("/dev/shm")
NCCL_PAIR_BYTES = 20_000_000
"""The shared memory for each ordered pair of GPUs without peer access: an all-to-all has two channels of 9.6 MB."""
ADVISED_SHM_GB = 4
PROXIES = ("HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY")
DISTRIBUTION = "tessera-train"
NVIDIA_DRIVER = Path("/proc/driver/nvidia/version")
FIREWALL_RULE = (
    "New-NetFirewallHyperVRule -Name Tessera -DisplayName Tessera -Direction Inbound -Protocol TCP "
    "-LocalPorts 7470,7471 -VMCreatorId '{40E0AC32-46A5-438A-A0B2-2B479E8F2E90}'"
)
"""It opens the usual ports of a host and of the member's page. The id is that of WSL."""


def check_wsl(*, lan: bool = False) -> Iterator[Finding]:
    """Under WSL, name the settings of Windows that matter. Their file is outside this Linux, and is not read.

    lan: whether the member's page is to be open to the home network.
    """
    if not is_wsl():
        return
    memory = size(psutil.virtual_memory().total)
    text = f"Windows gives this Linux {memory}, and by default stops it soon after its last terminal is closed"
    remedy = (
        r"In %UserProfile%\.wslconfig, set instanceIdleTimeout=-1 under [general]. Under [wsl2], `memory` gives it "
        "more, and networkingMode=mirrored lets others connect to it. Then run `wsl --shutdown`"
    )
    yield Finding("WSL", Level.WARNING, text, remedy)
    with contextlib.suppress(OSError):
        if (free := shutil.disk_usage(WINDOWS_DRIVE).free) < shutil.disk_usage("/").free:
            yield good("WSL", f"drive C: has {size(free)} free, which is less than this Linux reports, so that counts")
    who = "Other devices at home reach the page" if lan else "Others can connect to this machine"
    text = f"{who} only with networkingMode=mirrored, which needs Windows 11, and a rule of the Hyper-V firewall"
    remedy = f"For that, run in PowerShell as an administrator, with your ports if they differ: {FIREWALL_RULE}"
    yield Finding("WSL", Level.WARNING, text, remedy)


def check_memory() -> Iterator[Finding]:
    """Check the memory that is free."""
    free = available_memory()
    if free < MIN_MEMORY:
        text = f"only {size(free)} are free; a participant needs {size(MIN_MEMORY)} beside its part of the model"
        yield Finding("memory", Level.PROBLEM, text, "End other programs")
    else:
        yield good("memory", f"{size(free)} are free")


def check_shared_memory(config: RunConfig) -> Iterator[Finding]:
    """Check the shared memory through which the processes of a participant, and its GPUs, pass tensors."""
    of_ray = config.ray.object_store_mb << 20
    gpus = _connected_gpus(config)
    wanted = of_ray + gpus * (gpus - 1) * NCCL_PAIR_BYTES
    if not SHARED_MEMORY.is_dir() or (free := shutil.disk_usage(SHARED_MEMORY).free) >= wanted:
        return
    if gpus > 1:
        harm = f"Ray and {gpus} GPUs want {size(wanted)}: NCCL fails unless the GPUs have peer access"
    else:
        harm = f"Ray wants {size(wanted)}: tensors go through the disk instead"
    remedy = f"In Docker, set --shm-size={max(ADVISED_SHM_GB, math.ceil(2 * wanted / 2**30))}g"
    yield Finding("shared memory", Level.WARNING, f"{SHARED_MEMORY} has {size(free)} free, and {harm}", remedy)


def _connected_gpus(config: RunConfig) -> int:
    """Return how many GPUs one participant may use here. A lab's degrees are planned later, for all that it has."""
    ranks = [local.world_size for local in variants(config.local).values() if local.wants_cards]
    if max(ranks, default=0) == 1 and (driver := find_driver()) is not None:
        return len(driver.visible_cards())
    return max(ranks, default=0)


def check_processor() -> Iterator[Finding]:
    """Say how many cores there are, and whether others use them."""
    cores = allowed_cores()
    load = os.getloadavg()[0]
    if load > max(cores, os.cpu_count() or 1):  # in a container, the load is that of its host
        text = f"{cores} cores, for which {load:.0f} processes compete"
        yield Finding("processor", Level.WARNING, text, "End other programs, or expect a slow participant")
    else:
        yield good("processor", f"{cores} cores")


def check_open_files() -> Iterator[Finding]:
    """Check how many files and connections a process may open."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if most != resource.RLIM_INFINITY and most < MIN_FILES:
        text = f"a process may open only {most} files and connections"
        yield Finding("open files", Level.WARNING, text, f"Allow {MIN_FILES} in /etc/security/limits.conf")


def check_folders(config: RunConfig) -> Iterator[Finding]:
    """Check that the folders of a run can be written, and have room."""
    places: dict[str, Callable[[], Path]] = {
        "state": state_folder,
        "cache": lambda: cache_folder(config.data),
        "reports": lambda: Path(config.telemetry.output),
        "temporary files": lambda: Path(tempfile.gettempdir()),
    }
    least_free = None
    for name, find in places.items():
        try:
            folder = find().absolute()
        except (UnusableFolderError, FileNotFoundError) as error:
            yield Finding("folders", Level.PROBLEM, str(error), "Set the variable that the message names")
            continue
        existing = next(path for path in (folder, *folder.parents) if path.exists())
        if not existing.is_dir() or not os.access(existing, os.W_OK | os.X_OK):
            text = f"{folder}, for {name}, cannot be written"
            yield Finding("folders", Level.PROBLEM, text, f"Change the owner or mode of {existing}")
            continue
        free = free_bytes(existing)
        if free < MIN_DISK:
            yield Finding("folders", Level.PROBLEM, f"{folder}, for {name}, has {size(free)} left", "Free disk space")
        least_free = free if least_free is None else min(least_free, free)
    if least_free is not None and least_free >= MIN_DISK:
        yield good("folders", f"at least {size(least_free)} are free")


def check_route() -> Iterator[Finding]:
    """Say how this machine reaches others, and whether they can reach it."""
    addresses = own_addresses()
    if not addresses and own_ways().proxies:
        yield good("network", "this machine has no route to the internet, so it depends on its proxy")
        return
    if not addresses:
        text = "this machine has no route to the internet"
        yield Finding("network", Level.WARNING, text, "Connect it, unless all participants are on this network")
        return
    listed = " and ".join(f"{name} ({address})" for name, address in addresses.items())
    if any(ipaddress.ip_address(address).is_global for address in addresses.values()):
        yield good("network", listed)
    else:
        yield good(
            "network", f"{listed} behind a router: this machine can join runs, and needs an open port to host one"
        )


def check_proxy(*, connects: bool = False) -> Iterator[Finding]:
    """Say which proxies participants use, and warn of a variable that they cannot use.

    connects: also warn if the proxy that `mesh.proxy` makes the only way out takes no connection.
    """
    ways = own_ways()
    if connects and not ways.is_direct and (failure := asyncio.run(_failure_of(ways.proxies[0]))):
        yield Finding("proxy", Level.WARNING, failure, "Correct mesh.proxy, or set mesh.proxy=none to connect directly")
    elif ways.proxies:
        listed = " or ".join(map(str, ways.proxies))
        directly = "directly, or else " if ways.is_direct else ""
        yield good("proxy", f"connections go {directly}through {listed}")
    yield from check_proxy_variables()


async def _failure_of(proxy: Proxy) -> str:
    try:
        async with asyncio.timeout(PROXY_S):
            (await proxy.reach()).close()
    except OSError as error:
        return str(error) or f"the proxy {proxy} does not answer"
    return ""


def check_proxy_variables() -> Iterator[Finding]:
    """Warn of each variable that names a proxy which participants do not use."""
    named = [name for name in PROXIES if variable(name) and not means_no_proxy(variable(name))]
    for name in named:
        try:
            Proxy.parse(variable(name))
        except ValueError as error:
            remedy = (
                "Correct it if this machine needs it. In a password, write characters such as / and # as %2F and %23"
            )
            yield Finding("proxy", Level.WARNING, f"{name} {error}, so participants do not use it", remedy)
    if "HTTP_PROXY" in named and not any(map(variable, VARIABLES)) and not own_ways().proxies:
        text = "HTTP_PROXY is set, but participants do not use it"
        yield Finding("proxy", Level.WARNING, text, "If this network allows no direct connections, set HTTPS_PROXY too")


def check_packages() -> Iterator[Finding]:
    """Compare the installed versions with those that Tessera needs."""
    try:
        requirements = [Requirement(text) for text in metadata.requires(DISTRIBUTION) or ()]
    except metadata.PackageNotFoundError:
        yield Finding(
            "packages", Level.WARNING, f"{DISTRIBUTION} is not installed", "Install it with `pip install -e .`"
        )
        return
    wrong = []
    for needed in requirements:
        if needed.marker is not None and not needed.marker.evaluate({"extra": ""}):
            continue
        try:
            installed = metadata.version(needed.name)
        except metadata.PackageNotFoundError:
            installed = ""
        if not installed or not needed.specifier.contains(installed, prereleases=True):
            wrong.append(f"{needed.name}{needed.specifier}")
            text = f"{needed.name} {installed or 'is not installed'}, but Tessera needs {needed.specifier or 'it'}"
            yield Finding("packages", Level.PROBLEM, text, f"pip install '{wrong[-1]}'")
    if not wrong:
        yield good("packages", version_line())


def check_devices() -> Iterator[Finding]:
    """Report the devices that torch computes on, after testing a matmul on each GPU."""
    try:
        import torch
    except (ImportError, OSError) as error:
        yield Finding("devices", Level.PROBLEM, f"torch cannot be imported: {error}", "Install torch again")
        return
    from sharding.accelerators import APPLE, accelerator, has_cards
    from sharding.engine.device_choice import check_gpu

    cards = accelerator("cuda")
    has_amd = AMD_DRIVER.exists()
    if has_cards():
        count = cards.count()
    elif torch.version.hip:  # here and below, a GPU that only its driver sees counts, so that `check_gpu` says why
        count = int(has_amd)
    else:
        count = int(has_nvidia_gpu())
    if APPLE.count():
        yield good("devices", "shards compute on the processor, or with local.device=mps on Apple's GPU")
    elif not count and has_amd:  # it may be a processor's small built-in GPU, so this is no warning
        yield good("devices", "shards compute on the processor; this machine's AMD GPU would need torch's ROCm build")
    elif not count:
        yield good("devices", f"no GPU: shards compute on the processor ({platform.machine()})")
    for index in range(count):
        try:
            check_gpu(index)
        except UnusableGpuError as error:
            yield Finding("devices", Level.PROBLEM, error.problem, error.remedy)
            continue
        card = cards.properties(index)
        fastest = "bf16" if card.has_bf16 else "fp32"
        yield good("devices", f"{card.name}, {size(card.memory_bytes)}: a product is right; it is fastest in {fastest}")


def may_have_cards() -> bool:
    """Whether it is worth importing torch to look for NVIDIA's or AMD's GPUs."""
    return has_nvidia_gpu() or has_rocm_torch()


def has_nvidia_gpu() -> bool:
    """Whether the driver has a GPU for this process, or is there and does not answer."""
    driver = find_driver()
    return NVIDIA_DRIVER.exists() if driver is None else bool(driver.visible_cards())


def check_ray_token(address: str) -> Iterator[Finding]:
    """Check that there is a token for the Ray cluster of `ray.address` or RAY_ADDRESS."""
    if not (address := address or os.environ.get("RAY_ADDRESS", "")):
        return
    file = os.environ.get("RAY_AUTH_TOKEN_PATH") or os.path.expanduser("~/.ray/auth_token")
    if os.environ.get("RAY_AUTH_MODE") == "token" and (os.environ.get("RAY_AUTH_TOKEN") or Path(file).is_file()):
        yield good("Ray", f"a token is set for {address}")
    else:
        text = f"no token is set for {address}, so that cluster refuses this machine, or is open to all"
        yield Finding("Ray", Level.WARNING, text, "Set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN as on the cluster")
