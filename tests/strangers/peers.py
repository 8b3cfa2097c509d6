"""Calls to the services of the nodes, by callers that know everything but a key."""

import random

from frames import END_STREAM, HEADERS, call, data, message, proto, settings, split

# A term, view or sequence number that would win every comparison.
HIGH = 1 << 40
DIGEST = bytes(32)
SIGNATURE = bytes(64)

_commit = {1: HIGH, 2: HIGH, 3: DIGEST, 4: 1, 5: SIGNATURE}
_checkpoint = {1: HIGH, 2: DIGEST, 3: 1, 4: SIGNATURE}
_request = {1: 1, 2: HIGH, 4: proto({1: 1, 2: b"command"}), 5: SIGNATURE}

# A message for each RPC of protos/raft.proto and protos/pbft.proto.
SERVICES = {
    "raft": (
        "consensusctl.raft.v1.RaftService",
        {
            "RequestVote": {1: HIGH, 2: HIGH, 3: HIGH, 5: 1},
            "AppendEntries": {1: HIGH, 4: HIGH, 6: [bytes(1000)] * 10},
            "InstallSnapshot": {1: HIGH, 2: HIGH, 3: HIGH, 4: [1], 5: DIGEST, 6: 1 << 31, 8: bytes(10_000)},
            "TimeoutNow": {1: HIGH},
            "Forward": {1: HIGH, 2: proto({1: 1, 2: 1}), 3: proto({1: proto({1: 1, 2: 1, 3: 1}), 3: b"command"})},
            "ReadIndex": {1: HIGH, 2: proto({1: 1, 2: 1})},
        },
    ),
    "pbft": (
        "consensusctl.pbft.v1.PbftService",
        {
            "Request": _request,
            "PrePrepare": {1: proto(_commit), 2: [proto(_request)] * 100},
            "Prepare": _commit,
            "Commit": _commit,
            "Reply": {},
            "Checkpoint": _checkpoint,
            "ViewChange": {1: HIGH, 2: proto({1: proto(_checkpoint)}), 4: 1, 5: SIGNATURE},
            "NewView": {1: HIGH, 4: 1, 5: SIGNATURE},
            "Status": {1: HIGH, 2: 1, 3: HIGH, 4: HIGH, 6: 1, 5: SIGNATURE},
            "FetchBatch": {1: 1, 2: DIGEST},
            "FetchState": {1: 1, 2: 0},
            "Evidence": {1: bytes(1000)},
        },
    ),
}


def metadata(cluster, caller, receiver):
    """What a node sends when it opens a stream: see docs/internals/wire-format.md."""
    return (
        ("cluster-id", cluster.id),
        ("protocol", cluster.protocol),
        ("node-id", caller),
        ("peer-id", receiver),
        ("instance", random.getrandbits(63)),
        ("process-id", 1),
        ("signature-bin", "A" * 86),
    )


async def call_all(connection, cluster, caller, receiver):
    """Opens every stream of the protocol, and sends a message on it. Returns the names of those that were accepted."""
    service, messages = SERVICES[cluster.protocol]
    headers = metadata(cluster, caller, receiver)
    streams = {}
    calls = [settings()]
    for number, (name, fields) in enumerate(messages.items()):
        stream = 2 * number + 1
        streams[stream] = name
        calls.append(call(stream, f"/{service}/{name}", headers=headers))
        calls.append(data(stream, message(proto(fields))))
    await connection.send(b"".join(calls))
    accepted = []
    rest = b""
    while streams and (received := await connection.receive()):
        frames, rest = split(rest + received)
        for kind, flags, stream, _ in frames:
            # A refusal is a response without a body. It ends with its headers.
            if kind == HEADERS and (name := streams.pop(stream, None)) and not flags & END_STREAM:
                accepted.append(name)
    return accepted
