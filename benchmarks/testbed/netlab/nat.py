"""Home routers: network address translation of the kinds in RFC 3489, with iptables."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from benchmarks.testbed.netlab.router import SiteConfig

# Inside each home.
HOME = "192.168.1.2"
ROUTER = "192.168.1.1"

PORT_RESTRICTED = "port-restricted"
FULL_CONE = "full-cone"
SYMMETRIC = "symmetric"
DOUBLE = "double"
KINDS = (PORT_RESTRICTED, FULL_CONE, SYMMETRIC, DOUBLE)
"""Lets in whom the home has sent something, from one port for all; lets everybody in; uses another port for each
destination; port-restricted behind another such router, as behind that of a provider."""
_DROP_UNASKED = ("-m", "conntrack", "!", "--ctstate", "ESTABLISHED,RELATED", "-j", "DROP")


def namespaces(site: SiteConfig) -> list[str]:
    """Return those of a site, from the inside to the one that has its address."""
    between = [f"{site.namespace}-m"] if site.nat == DOUBLE else []
    return [site.namespace, *between, site.edge] if site.nat else [site.namespace]


def add_router(site: SiteConfig) -> None:
    """Join the namespaces of a site, which exist, by its routers."""
    home, *between, edge = namespaces(site)
    for provider in between:
        _connect(provider, "outside", "100.64.0.2", edge, "100.64.0.1")
        _translate(provider, "outside", ())
    _connect(home, "eth0", HOME, (*between, edge)[0], ROUTER)
    _translate(edge, "wan", ("--random-fully",) if site.nat == SYMMETRIC else (), to_home=site.nat == FULL_CONE)
    if site.ipv6:
        _add_ipv6(home, edge, site.ipv6_prefix)


def _add_ipv6(home: str, router: str, prefix: str) -> None:
    """Give a home with one router a global address, and drop what arrives unasked (RFC 6092)."""
    inside = ("ip", "netns", "exec", router)
    for namespace, device, number in ((router, "lan", 1), (home, "eth0", 2)):
        for network in (prefix, "fe80::"):
            _run("ip", "-n", namespace, "addr", "add", f"{network}{number}/64", "dev", device, "nodad")
    _run("ip", "-n", home, "-6", "route", "add", "default", "via", f"{prefix}1")
    _run(*inside, "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1")
    _run(*inside, "ip6tables", "-A", "FORWARD", "-i", "wan", *_DROP_UNASKED)


def change_address(site: SiteConfig, address: str) -> float:
    """Give a site one of its later addresses, as providers do at night; return the time.

    Its router forgets all connections.
    """
    began = time.monotonic()
    _run("ip", "-n", site.edge, "addr", "flush", "dev", "wan")
    _run("ip", "-n", site.edge, "addr", "add", f"{address}/24", "dev", "wan")
    old = ("PREROUTING", "-d", site.address, "-j", "DROP")  # a full-cone router would still pass these on
    _run("ip", "netns", "exec", site.edge, "iptables", "-t", "mangle", "-A", *old)
    return began


def forward_port(site: SiteConfig, port: int) -> None:
    """Forward a TCP port in a home's one router, as its person would in its settings."""
    iptables = ("ip", "netns", "exec", site.edge, "iptables")
    match = ("-i", "wan", "-p", "tcp", "--dport", str(port))
    _run(*iptables, "-t", "nat", "-A", "PREROUTING", *match, "-j", "DNAT", "--to-destination", HOME)
    _run(*iptables, "-I", "FORWARD", *match, "-j", "ACCEPT")


def change_lan_address(site: SiteConfig) -> None:
    """Give a home's machine another address behind its router, as a laptop gets in another Wi-Fi."""
    _run("ip", "-n", site.namespace, "-4", "addr", "flush", "dev", "eth0")
    _run("ip", "-n", site.namespace, "addr", "add", "192.168.1.3/24", "dev", "eth0")
    _run("ip", "-n", site.namespace, "route", "replace", "default", "via", ROUTER)


@contextmanager
def cut_between(some: Sequence[SiteConfig], others: Sequence[SiteConfig]) -> Iterator[None]:
    """Drop all packets between two groups of sites, for the time of a with block."""

    def change_rules(action: str) -> None:
        for receivers, senders in ((some, others), (others, some)):
            sources = ",".join(address for site in senders for address in (site.address, *site.later))
            for site in receivers:
                rule = ("PREROUTING", "-s", sources, "-j", "DROP")
                _run("ip", "netns", "exec", site.edge, "iptables", "-t", "mangle", action, *rule)

    change_rules("-A")
    try:
        yield
    finally:
        change_rules("-D")


@contextmanager
def mapping_ports(site: SiteConfig, folder: Path, *, upnp: bool) -> Iterator[None]:
    """Let a site's router forward ports on request, by UPnP or else by PCP and NAT-PMP. Needs miniupnpd."""
    inside = ("ip", "netns", "exec", site.edge)
    _run(*inside, "iptables", "-I", "FORWARD", "-m", "conntrack", "--ctstate", "DNAT", "-j", "ACCEPT")
    chains = "chain in { type nat hook prerouting priority -101; }; chain out {}; chain pass {};"
    _run(*inside, "nft", f"table inet ports {{ {chains} }}")
    settings = {
        "ext_ifname": "wan",
        "listening_ip": "lan",
        "ext_ip": "1.2.3.4",  # it refuses to work with a private address; no packet goes to this one
        "enable_upnp": "yes" if upnp else "no",
        "enable_natpmp": "no" if upnp else "yes",
        "upnp_table_name": "ports",
        "upnp_nat_table_name": "ports",
        "upnp_nat_chain": "in",
        "upnp_nat_postrouting_chain": "out",
        "upnp_forward_chain": "pass",
    }
    config = folder / f"{site.name}.conf"
    config.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
    command = [*inside, "miniupnpd", "-d", "-f", str(config), "-P", str(folder / f"{site.name}.pid")]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as daemon:
        try:
            if not any("listening" in line.lower() for line in daemon.stderr or ()):
                raise RuntimeError("miniupnpd has not started")
            yield
        finally:
            daemon.kill()


def _connect(inner: str, device: str, address: str, outer: str, gateway: str) -> None:
    """Join two namespaces by a cable. The inner one reaches everything else through the outer one."""
    _run("ip", "-n", outer, "link", "add", "lan", "type", "veth", "peer", "name", device, "netns", inner)
    for namespace, name, own in ((inner, device, address), (outer, "lan", gateway)):
        _run("ip", "-n", namespace, "addr", "add", f"{own}/24", "dev", name)
        _run("ip", "-n", namespace, "link", "set", name, "up")
    _run("ip", "-n", inner, "route", "add", "default", "via", gateway)


def _translate(namespace: str, device: str, options: tuple[str, ...], *, to_home: bool = False) -> None:
    """Translate what leaves through a device, and drop what arrives unasked."""
    inside = ("ip", "netns", "exec", namespace)
    _run(*inside, "sysctl", "-qw", "net.ipv4.ip_forward=1")
    _run(*inside, "iptables", "-t", "nat", "-A", "POSTROUTING", "-o", device, "-j", "MASQUERADE", *options)
    _run(*inside, "iptables", "-A", "INPUT", "-i", device, *_DROP_UNASKED)
    if to_home:
        for protocol in ("tcp", "udp"):
            rule = ("PREROUTING", "-i", device, "-p", protocol, "-j", "DNAT", "--to-destination", HOME)
            _run(*inside, "iptables", "-t", "nat", "-A", *rule)
    else:
        _run(*inside, "iptables", "-A", "FORWARD", "-i", device, *_DROP_UNASKED)


def _run(*command: str) -> None:
    subprocess.run(command, check=True)
