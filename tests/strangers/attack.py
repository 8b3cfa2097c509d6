"""The strangers: many tasks, each of which repeats one behaviour at one node after the other."""

import asyncio
import collections
import ssl
import subprocess
import tempfile
import time
from pathlib import Path

from behaviours import BEHAVIOURS, ENDLESS, FOREIGN, LARGE_BYTES, LARGE_KEY, PUT, Visit, World
from connection import Connection, TlsConnection, tls_context
from frames import END_STREAM, call, data, message, proto, settings
from peers import SERVICES, metadata

# How long a stranger stays with one connection. Nodes should have closed most of them before.
PATIENCE = 15

# How long strangers wait before they come back, so that those who are refused do not only keep each other busy.
PAUSE = 0.01

# How connections end that the node has closed, as it should.
CLOSED = (OSError, ssl.SSLError, TimeoutError)

CHAIN_LENGTH = 10_000

# The file that says that the attack has started.
STARTED = "started"


class Cluster:
    """What every client can find out about a cluster."""

    def __init__(self, protocol, cluster_id, nodes):
        self.protocol = protocol
        self.id = cluster_id
        self.nodes = nodes


def make_certificates(binary, directory):
    """Creates another cluster, whose nodes have the same names, and takes a certificate from it."""
    with tempfile.TemporaryDirectory() as other:
        command = [binary, "cluster", "new", f"{other}/cluster.toml"]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
        pem = Path(other, "keys", "node-1.pem").read_text()
    key, certificate, *_ = pem.split("-----BEGIN CERTIFICATE-----")
    certificate = "-----BEGIN CERTIFICATE-----" + certificate
    Path(directory, FOREIGN).write_text(key + certificate)
    Path(directory, ENDLESS).write_text(key + certificate * CHAIN_LENGTH)


async def record(cluster, keys, epoch, directory):
    """Calls each node as another member, with that member's key, and keeps the bytes. On Raft, each call demands an
    election."""
    for node, address in cluster.nodes.items():
        caller = next(other for other in cluster.nodes if other != node)
        rpc, fields = ("TimeoutNow", {1: epoch}) if cluster.protocol == "raft" else ("FetchState", {1: 1})
        path = f"/{SERVICES[cluster.protocol][0]}/{rpc}"
        headers = metadata(cluster, caller, node)
        context = tls_context(keys / f"node-{caller}.pem")
        async with TlsConnection(address, collections.Counter(), context) as connection:
            await connection.send(settings() + call(1, path, headers=headers) + data(1, message(proto(fields))))
            try:
                async with asyncio.timeout(1):
                    await connection.until_closed()
            except CLOSED:
                pass
            (directory / f"{node}-{caller}.recording").write_bytes(connection.recording)


async def attack(cluster, files, strangers, seconds, names):
    """Lets this many strangers do their worst. Returns a tally for each behaviour."""
    world = World(cluster, files)
    tallies = {name: collections.Counter() for name in names}
    await _put_large_value(cluster)
    (files / STARTED).touch()
    end = time.monotonic() + seconds
    tasks = [
        asyncio.create_task(_stranger(world, names[n % len(names)], n // len(names), tallies, end))
        for n in range(strangers)
    ]
    await asyncio.gather(*tasks)
    return tallies


async def _stranger(world, name, number, tallies, end):
    nodes = list(world.nodes)
    tally = tallies[name]
    while (left := end - time.monotonic()) > 0:
        number += 1
        begin = time.monotonic()
        try:
            async with asyncio.timeout(min(PATIENCE, left)):
                await BEHAVIOURS[name](Visit(world, nodes[number % len(nodes)], tally))
            tally["completed"] += 1
        except TimeoutError:
            tally["stayed"] += 1
        except CLOSED:
            tally["closed"] += 1
        tally["seconds"] += time.monotonic() - begin
        await asyncio.sleep(PAUSE)


async def _put_large_value(cluster):
    """Writes the value that some strangers read."""
    address = next(iter(cluster.nodes.values()))
    try:
        async with Connection(address, collections.Counter()) as connection, asyncio.timeout(5):
            body = message(proto({1: LARGE_KEY, 2: bytes(LARGE_BYTES)}))
            await connection.send(settings() + call(1, PUT) + data(1, body, END_STREAM))
            await asyncio.sleep(1)
    except CLOSED:
        pass


def report(tallies):
    """A table of what the strangers did. Returns whether a node accepted one of them as a peer."""
    print(f"{'BEHAVIOUR':<31}{'CONNECTIONS':>12}{'MIB SENT':>10}{'SECONDS EACH':>14}  WHAT EACH STRANGER DOES")
    accepted = []
    for name, tally in tallies.items():
        visits = max(1, tally["completed"] + tally["stayed"] + tally["closed"])
        print(
            f"{name:<31}{tally['connections']:>12}{tally['bytes'] / (1 << 20):>10.1f}"
            f"{tally['seconds'] / visits:>14.2f}  {BEHAVIOURS[name].__doc__}"
        )
        accepted += [f"{name}: {what}" for what in tally if what.startswith("accepted")]
    for what in accepted:
        print(f"a stranger was taken for a member: {what}")
    return bool(accepted)
