"""What strangers do: one function for each behaviour, which strangers call again and again."""

import asyncio
import functools
import gzip

import frames as h2
from connection import Connection, TlsConnection, client_hello, tls_context
from peers import call_all

RANGE = "/etcdserverpb.KV/Range"
PUT = "/etcdserverpb.KV/Put"
WATCH = "/etcdserverpb.Watch/Watch"

# The key that strangers read without taking the answers, and the size of its value.
LARGE_KEY = b"strangers/large"
LARGE_BYTES = 256 << 10

# A request for a key that does not exist.
READ = h2.proto({1: b"strangers/none"})

# A certificate from another authority.
FOREIGN = "foreign.pem"
# A chain of thousands of foreign certificates.
ENDLESS = "endless.pem"

# How many frames a flood sends at once.
FLOOD = 2000

# How many calls a connection makes: as many as a node accepts at a time.
CALLS = 16_000

BEHAVIOURS = {}


def behaviour(function):
    """Adds a function to the behaviours, under its name with hyphens."""
    BEHAVIOURS[function.__name__.replace("_", "-")] = function
    return function


class Visit:
    """A stranger's way to a node."""

    def __init__(self, world, node, tally):
        self.world = world
        self.node = node
        self.tally = tally

    def connect(self):
        return Connection(self.world.nodes[self.node], self.tally)

    def connect_with_tls(self, context):
        return TlsConnection(self.world.nodes[self.node], self.tally, context)


class World:
    """What all strangers know: the cluster, apart from its keys, and payloads that take time to make."""

    def __init__(self, cluster, files):
        self.cluster = cluster
        self.nodes = cluster.nodes
        self.hello = client_hello()
        self.bomb = gzip.compress(bytes(64 << 20))
        self.anonymous = tls_context()
        self.foreign, self.endless = (tls_context(files / name) for name in (FOREIGN, ENDLESS))
        self.recordings = {
            node: [path.read_bytes() for path in files.glob(f"{node}-*.recording")] for node in self.nodes
        }


@functools.cache
def _calls(path, body, count=CALLS, after=b"", headers=()):
    """Calls on consecutive streams. `after` is sent on each stream after its call."""

    def one(stream):
        return h2.call(stream, path, body, headers) + (h2.frame(h2.RST_STREAM, 0, stream, after) if after else b"")

    return b"".join(one(stream) for stream in range(1, 2 * count, 2))


async def _greet(connection, window=None):
    """Begins HTTP/2, and waits until the node has said how much it accepts."""
    await connection.send(h2.settings(window))
    room = 0
    rest = b""
    while not room and (received := await connection.receive()):
        room, rest = _more_room(rest + received)
    return h2.INITIAL_ROOM + room, rest


def _more_room(received):
    """How many more bytes a node accepts on all streams together, and the bytes after the last complete frame."""
    received, rest = h2.split(received)
    return sum(
        int.from_bytes(payload, "big")
        for kind, _, stream, payload in received
        if kind == h2.WINDOW_UPDATE and stream == 0
    ), rest


async def _call_repeatedly(connection, path, body, flags=0, headers=()):
    """Makes one call after the other, as soon as the node accepts more data."""
    room, rest = await _greet(connection)
    stream = 1
    while True:
        while room >= len(body):
            await connection.send(h2.call(stream, path, headers=headers) + h2.data(stream, body, flags))
            room = room - len(body)
            stream = stream + 2
        if not (received := await connection.receive()):
            return
        more, rest = _more_room(rest + received)
        room += more


async def _flood(connection, payload):
    """Sends the same bytes until the node closes the connection, and reads nothing."""
    while True:
        await connection.send(payload)


# Before HTTP


@behaviour
async def idle(visit):
    """connects and says nothing"""
    async with visit.connect() as connection:
        await connection.until_closed()


@behaviour
async def one_byte(visit):
    """sends one byte"""
    async with visit.connect() as connection:
        await connection.send(b"P")
        await connection.until_closed()


@behaviour
async def reset(visit):
    """resets its connections at once"""
    for _ in range(20):
        async with visit.connect() as connection:
            await connection.send(h2.settings())
            connection.reset()


# TLS


@behaviour
async def half_hello(visit):
    """sends half of a TLS handshake's first message"""
    async with visit.connect() as connection:
        await connection.send(visit.world.hello[: len(visit.world.hello) // 2])
        await connection.until_closed()


@behaviour
async def hello_and_reset(visit):
    """makes the node compute its part of a TLS handshake, and leaves"""
    for _ in range(20):
        async with visit.connect() as connection:
            await connection.send(visit.world.hello)
            await connection.receive()
            connection.reset()


@behaviour
async def tls_garbage(visit):
    """continues a TLS handshake with garbage"""
    async with visit.connect() as connection:
        await connection.send(visit.world.hello + b"\x17\x03\x03\x40\x00" + bytes(0x4000))
        await connection.until_closed()


@behaviour
async def endless_hello(visit):
    """sends a first message of 16 MiB in a TLS handshake"""
    async with visit.connect() as connection:
        await connection.send(b"\x16\x03\x01\x40\x00\x01\xff\xff\xff" + bytes(0x3FFC))
        await _flood(connection, b"\x16\x03\x01\x40\x00" + bytes(0x4000))


@behaviour
async def endless_certificates(visit):
    """sends ten thousand certificates"""
    async with visit.connect_with_tls(visit.world.endless) as connection:
        await connection.until_closed()


@behaviour
async def replay(visit):
    """replays what a member sent on a link"""
    for recording in visit.world.recordings.get(visit.node, []):
        async with visit.connect() as connection:
            await connection.send(recording)
            await connection.until_closed()


# HTTP/2


@behaviour
async def preface(visit):
    """speaks HTTP/2, and sends no request"""
    async with visit.connect() as connection:
        await connection.send(h2.settings())
        await connection.until_closed()


@behaviour
async def rapid_reset(visit):
    """cancels each call at once (CVE-2023-44487)"""
    async with visit.connect() as connection:
        await _greet(connection)
        await connection.send(_calls(RANGE, READ, after=h2.CANCEL))


@behaviour
async def continuation_flood(visit):
    """sends headers without end"""
    async with visit.connect() as connection:
        await connection.send(h2.settings() + h2.frame(h2.HEADERS, 0, 1, h2.block(RANGE)))
        await _flood(connection, h2.frame(h2.CONTINUATION, 0, 1, h2.field("x", bytes(16000))))


@behaviour
async def empty_continuations(visit):
    """continues headers with nothing, without end"""
    async with visit.connect() as connection:
        await connection.send(h2.settings() + h2.frame(h2.HEADERS, 0, 1, h2.block(RANGE)))
        await _flood(connection, h2.frame(h2.CONTINUATION, 0, 1) * FLOOD)


@behaviour
async def giant_headers(visit):
    """sends headers of 15 KiB with each of many calls"""
    async with visit.connect() as connection:
        await _greet(connection)
        await connection.send(_calls(RANGE, READ, 1000, headers=(("x", "x" * 15_000),)))
        await connection.until_closed()


@behaviour
async def hpack_bomb(visit):
    """sends headers that are a thousand times as large once they are decoded"""
    async with visit.connect() as connection:
        # The other blocks consist of references to the header that the first one defines.
        bomb = h2.field("x", "x" * 4000, indexed=True)
        await connection.send(h2.settings() + h2.frame(h2.HEADERS, h2.END_HEADERS, 1, h2.block(RANGE) + bomb))
        references = h2.block(RANGE) + b"\xbe" * 15_000
        for stream in range(3, 2000, 2):
            await connection.send(h2.frame(h2.HEADERS, h2.END_HEADERS, stream, references))
        await connection.until_closed()


@behaviour
async def pings(visit):
    """sends pings, and does not read the answers"""
    async with visit.connect() as connection:
        await connection.send(h2.settings())
        await _flood(connection, h2.frame(h2.PING, 0, 0, bytes(8)) * FLOOD)


@behaviour
async def settings(visit):
    """sends settings, and does not read the answers"""
    async with visit.connect() as connection:
        await connection.send(h2.settings())
        await _flood(connection, h2.frame(h2.SETTINGS, 0, 0, bytes([0, 4, 0, 1, 0, 0])) * FLOOD)


@behaviour
async def window_updates(visit):
    """enlarges the window of a call byte by byte"""
    async with visit.connect() as connection:
        await connection.send(h2.settings() + h2.call(1, WATCH))
        await _flood(connection, h2.frame(h2.WINDOW_UPDATE, 0, 1, (1).to_bytes(4, "big")) * FLOOD)


@behaviour
async def empty_data(visit):
    """sends frames without data"""
    async with visit.connect() as connection:
        await connection.send(h2.settings() + h2.call(1, WATCH))
        await _flood(connection, h2.frame(h2.DATA, 0, 1) * FLOOD)


# gRPC


@behaviour
async def unread_answers(visit):
    """makes thousands of calls, and reads no answer"""
    async with visit.connect() as connection:
        await _greet(connection)
        await connection.send(_calls(RANGE, READ))
        await asyncio.sleep(1)


@behaviour
async def zero_window(visit):
    """reads a large value a hundred times, and accepts no byte of it"""
    async with visit.connect() as connection:
        await _greet(connection, window=0)
        await connection.send(_calls(RANGE, h2.proto({1: LARGE_KEY}), 100))
        await connection.until_closed()


@behaviour
async def unfinished_messages(visit):
    """begins thousands of messages of 2 MB, and sends 200 KB of each"""
    async with visit.connect() as connection:
        await _call_repeatedly(connection, PUT, h2.message(bytes(200_000), length=2_000_000))


@behaviour
async def gzip_bomb(visit):
    """sends messages of 64 KB that decompress to 64 MiB"""
    async with visit.connect() as connection:
        body = h2.message(visit.world.bomb, compressed=True)
        await _call_repeatedly(connection, PUT, body, h2.END_STREAM, (("grpc-encoding", "gzip"),))


@behaviour
async def peer(visit):
    """sends every message of the nodes' protocol"""
    async with visit.connect() as connection:
        await _call_as_peer(visit, connection)


@behaviour
async def peer_with_tls(visit):
    """does the same over TLS, without a certificate"""
    async with visit.connect_with_tls(visit.world.anonymous) as connection:
        await _call_as_peer(visit, connection)


@behaviour
async def peer_with_foreign_certificate(visit):
    """does the same with a member's name in a certificate of another authority"""
    async with visit.connect_with_tls(visit.world.foreign) as connection:
        await _call_as_peer(visit, connection)


async def _call_as_peer(visit, connection):
    others = [node for node in visit.world.nodes if node != visit.node]
    for accepted in await call_all(connection, visit.world.cluster, others[0], visit.node):
        visit.tally[f"accepted {accepted}"] += 1


# HTTP/1


@behaviour
async def slow_headers(visit):
    """sends a header every second"""
    async with visit.connect() as connection:
        await connection.send(b"POST /v3/kv/range HTTP/1.1\r\nHost: localhost\r\n")
        while True:
            await asyncio.sleep(1)
            await connection.send(b"X: y\r\n")


@behaviour
async def slow_body(visit):
    """sends a byte of a body every second"""
    async with visit.connect() as connection:
        await connection.send(b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n{")
        while True:
            await asyncio.sleep(1)
            await connection.send(b" ")


@behaviour
async def endless_body(visit):
    """sends a body without end"""
    async with visit.connect() as connection:
        await connection.send(b"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n")
        await _flood(connection, b"10000\r\n" + b" " * 0x10000 + b"\r\n")


@behaviour
async def nested_json(visit):
    """sends JSON with a million brackets"""
    async with visit.connect() as connection:
        body = b'{"key":' + b"[" * 1_000_000
        head = f"POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"
        await connection.send(head.encode() + body)
        await connection.until_closed()
