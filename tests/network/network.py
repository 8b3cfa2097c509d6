"""Hosts with a real network between them: network namespaces that are connected to a switch.

The switch is a bridge in a namespace of its own, so nothing outside can interfere with it, and the machine's own
network stays as it is. Several of these networks can exist at the same time, with the same addresses.
"""

import contextlib
import ctypes
import os
import shutil
import sys

from harness import CommandFailed, run

CLONE_NEWNET = 0x40000000


def enter(namespace):
    """Moves the current thread, but no other, to a namespace: the sockets that it creates belong there."""
    # Python has a function for this only since version 3.12.
    libc = ctypes.CDLL(None, use_errno=True)
    with open(f"/run/netns/{namespace}") as file:
        if libc.setns(file.fileno(), CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")


class Host:
    """A namespace with one interface, `eth0`, which is connected to the port `name` of the switch."""

    def __init__(self, network, name, address):
        self.name = name
        self.address = address
        self.namespace = f"{network}-{name}"

    def ip(self, *arguments):
        run("ip", "-n", self.namespace, *arguments)

    def command(self, *command):
        """The command line that runs a command on this host."""
        return ["ip", "netns", "exec", self.namespace, *command]

    @contextlib.contextmanager
    def firewall(self, hook, rule):
        """Applies a rule of `nft` to this host's `input` or `output`."""
        run(
            *self.command(
                "nft", f"table ip faults {{ chain rules {{ type filter hook {hook} priority 0; {rule}; }}; }}"
            )
        )
        yield
        run(*self.command("nft", "delete table ip faults"))

    def enter(self):
        """Moves the current thread, but no other, to this host."""
        enter(self.namespace)


class Network:
    """The hosts, by name, and the switch between them."""

    def __init__(self, names):
        # Process ids are unique among the networks that exist at the same time.
        self.name = f"net{os.getpid()}"
        self.switch = f"{self.name}-switch"
        self.hosts = {name: Host(self.name, name, f"10.0.0.{n}") for n, name in enumerate(names, 1)}

    def create(self):
        run("ip", "netns", "add", self.switch)
        self.on_switch("ip", "link", "add", "switch", "type", "bridge")
        self.on_switch("ip", "link", "set", "switch", "up")
        for host in self.hosts.values():
            run("ip", "netns", "add", host.namespace)
            host.ip("link", "add", "eth0", "type", "veth", "peer", "name", host.name, "netns", self.switch)
            self.on_switch("ip", "link", "set", host.name, "master", "switch", "up")
            # Otherwise, the kernel passes on packets of up to 64 KiB, whatever the MTU is.
            host.ip("link", "set", "eth0", "gso_max_segs", "1")
            host.ip("address", "add", f"{host.address}/24", "dev", "eth0")
            host.ip("link", "set", "lo", "up")
            host.ip("link", "set", "eth0", "up")

    def remove(self):
        """Removes everything that exists, even if `create` has failed."""
        for namespace in [self.switch, *(host.namespace for host in self.hosts.values())]:
            if os.path.exists(f"/run/netns/{namespace}"):
                run("ip", "netns", "delete", namespace)

    def on_switch(self, *command):
        run("ip", "netns", "exec", self.switch, *command)

    @contextlib.contextmanager
    def drop(self, *rules):
        """Makes the switch drop all packets that match one of the rules, which are in the syntax of `nft`."""
        rules = "".join(f"{rule} drop; " for rule in rules)
        chain = f"chain forward {{ type filter hook forward priority 0; {rules}}}"
        self.on_switch("nft", f"table bridge faults {{ {chain}; }}")
        yield
        self.on_switch("nft", "delete table bridge faults")

    def cut_off(self, hosts):
        """Cuts each of the hosts off from all others."""
        return self.drop(*(f"{way} {names(hosts)}" for way in ("iifname", "oifname")))


def names(hosts):
    """The ports of the hosts, in the syntax of `nft`."""
    return "{ " + ", ".join(f'"{host.name}"' for host in hosts) + " }"


def packets(senders, receivers):
    """The rule for all packets that one of the first hosts sends to one of the others."""
    return f"iifname {names(senders)} oifname {names(receivers)}"


def missing():
    """Why this machine cannot run such a network; `None` if it can."""
    if not sys.platform.startswith("linux"):
        return "they need Linux"
    if os.geteuid() != 0:
        return "they need root privileges"
    for program, package in [("ip", "iproute2"), ("nft", "nftables")]:
        if not shutil.which(program):
            return f"`{program}` is not installed (package {package})"
    # Containers and small kernels may lack permissions or modules.
    chain = "chain forward { type filter hook forward priority 0; numgen random mod 10 == 0 drop; }"
    try:
        run("unshare", "--net", "nft", f"table bridge faults {{ {chain}; }}")
    except CommandFailed as error:
        return str(error)
    return None
