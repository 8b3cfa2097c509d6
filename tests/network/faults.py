"""The faults of the network.

Each is a context manager, which causes the fault and finally heals the network. The first line of its docstring names
the fault in the output.
"""

import contextlib

from cluster import PORT
from harness import CommandFailed, run, wait_until
from network import packets


class Skipped(Exception):
    """This machine cannot cause the fault."""


def lost_packets(cluster, leader, followers):
    """the network loses every tenth packet"""
    return cluster.network.drop("numgen random mod 10 == 0")


@contextlib.contextmanager
def slow_network(cluster, leader, followers):
    """packets take between 30 and 70 ms, and some are lost"""
    network = cluster.network
    try:
        network.on_switch("tc", "qdisc", "add", "dev", "lo", "root", "netem", "delay", "1ms")
    except CommandFailed:
        raise Skipped("the kernel has no netem") from None
    for port in network.hosts:
        network.on_switch("tc", "qdisc", "add", "dev", port, "root", "netem", "delay", "50ms", "20ms", "loss", "1%")
    yield
    for port in network.hosts:
        network.on_switch("tc", "qdisc", "delete", "dev", port, "root")


def deaf_leader(cluster, leader, followers):
    """the leader can send to the other nodes, but receives nothing from them"""
    return cluster.network.drop(packets([cluster.host(id) for id in followers], [cluster.host(leader)]))


def blocked_port(cluster, leader, followers):
    """a firewall blocks the port of a follower, which can still connect to the others"""
    return cluster.network.drop(f'oifname "{cluster.host(followers[0]).name}" tcp dport {PORT}')


def minority(cluster, leader, followers):
    """as many followers as may fail are cut off"""
    return cluster.network.cut_off([cluster.host(id) for id in followers[: cluster.tolerated]])


def isolated_leader(cluster, leader, followers):
    """the leader is cut off"""
    return cluster.network.cut_off([cluster.host(leader)])


@contextlib.contextmanager
def small_packets(cluster, leader, followers):
    """the leader's host has a smaller MTU than the others

    Open connections then lose all large packets, without an error. New ones use smaller packets.
    """
    cluster.host(leader).ip("link", "set", "eth0", "mtu", "600")
    yield
    cluster.host(leader).ip("link", "set", "eth0", "mtu", "1500")


@contextlib.contextmanager
def interface_down(cluster, leader, followers):
    """the network interface of the leader's host is down"""
    cluster.host(leader).ip("link", "set", "eth0", "down")
    yield
    cluster.host(leader).ip("link", "set", "eth0", "up")


@contextlib.contextmanager
def swapped_addresses(cluster, leader, followers):
    """two followers have each other's address, and status says so"""
    one, other = (cluster.host(id).address for id in followers[:2])
    rules = f"ip daddr {one} dnat to {other}; ip daddr {other} dnat to {one}"
    chain = f"chain output {{ type nat hook output priority -100; {rules}; }}"
    hosts = cluster.network.hosts.values()
    for host in hosts:
        run(*host.command("nft", f"table ip swap {{ {chain}; }}"))
    wait_until(lambda: "check the members" in str(cluster.status()), "status reports the wrong addresses")
    yield
    for host in hosts:
        run(*host.command("nft", "delete table ip swap"))


FAULTS = [
    lost_packets,
    slow_network,
    deaf_leader,
    blocked_port,
    minority,
    isolated_leader,
    small_packets,
    interface_down,
    swapped_addresses,
]
