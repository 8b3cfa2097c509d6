"""Makes the calls of a mix."""

import asyncio
import collections
import contextlib
import itertools
import os
from collections.abc import AsyncIterator

import grpc
from google.protobuf.message import Message

from api import METHODS, decode_response, encode_request, path_of
from mixes import LEASES, MAX_REQUEST_BYTES, MAX_TXN_OPS, PREFIX, PREFIX_END, Contents, Crowd, key_of

CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", -1),
    ("grpc.enable_http_proxy", 0),
    # Each channel gets a connection of its own.
    ("grpc.use_local_subchannel_pool", 1),
    # Otherwise, the library would read megabytes ahead of a slow caller.
    ("grpc.http2.bdp_probe", 0),
]
CALL_SECONDS = 30
RETRY_SECONDS = 0.1

# How many responses and errors of each kind a crowd has got.
Outcomes = collections.Counter[str]


def connect(port: int) -> grpc.aio.Channel:
    return grpc.aio.insecure_channel(f"127.0.0.1:{port}", CHANNEL_OPTIONS)


async def call(channel: grpc.aio.Channel, method: str, **fields: object) -> Message:
    response = await channel.unary_unary(path_of(method))(encode_request(method, fields), timeout=CALL_SECONDS)
    return decode_response(method, response)


async def prepare(channel: grpc.aio.Channel, contents: Contents) -> None:
    for lease in LEASES:
        await call(channel, "LeaseGrant", ID=lease, TTL=3600)
    try:
        await fill(channel, contents)
    except grpc.aio.AioRpcError as error:
        # The store rounds the sizes of values up, and so may be full a little earlier.
        if "database space exceeded" not in error.details():
            raise


async def fill(channel: grpc.aio.Channel, contents: Contents) -> None:
    value = os.urandom(contents.value_bytes)
    step = min(MAX_TXN_OPS, MAX_REQUEST_BYTES // contents.value_bytes)
    for first in range(0, contents.keys, step):
        numbers = range(first, min(first + step, contents.keys))
        await call(channel, "Txn", success=[{"request_put": {"key": key_of(n), "value": value}} for n in numbers])


async def clear(channel: grpc.aio.Channel, pause: float = 0) -> None:
    """Deletes all keys, and after `pause` seconds frees their space."""
    deleted = await call(channel, "DeleteRange", key=PREFIX, range_end=PREFIX_END)
    await asyncio.sleep(pause)
    with contextlib.suppress(grpc.aio.AioRpcError):
        await call(channel, "Compact", revision=deleted.header.revision, physical=True)
    for alarm in (await call(channel, "Alarm")).alarms:
        await call(channel, "Alarm", action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)


async def churn(channel: grpc.aio.Channel, contents: Contents) -> None:
    while True:
        await asyncio.sleep(2)
        with contextlib.suppress(grpc.aio.AioRpcError):
            await clear(channel, pause=1)
            await fill(channel, contents)


async def run_crowd(crowd: Crowd, ports: list[int], outcomes: Outcomes) -> None:
    """Calls until it is cancelled. The connections are spread over `ports`."""
    async with contextlib.AsyncExitStack() as stack, asyncio.TaskGroup() as callers:
        spread = itertools.islice(itertools.cycle(ports), crowd.connections)
        channels = [await stack.enter_async_context(connect(port)) for port in spread]
        for number in range(crowd.callers):
            callers.create_task(_run_caller(crowd, number, channels[number % len(channels)], outcomes))


async def _run_caller(crowd: Crowd, number: int, channel: grpc.aio.Channel, outcomes: Outcomes) -> None:
    for turn in itertools.count(number):
        try:
            async for _ in _responses(crowd, crowd.requests[turn % len(crowd.requests)], channel):
                outcomes["OK"] += 1
        except grpc.aio.AioRpcError as error:
            outcomes[f"{error.code().name} ({error.details()[:60]})"] += 1
            await asyncio.sleep(RETRY_SECONDS)


async def _responses(crowd: Crowd, request: bytes, channel: grpc.aio.Channel) -> AsyncIterator[bytes]:
    """Makes a call. Every method is called as a stream, because only then can the caller put off reading."""
    compression = grpc.Compression.Gzip if crowd.is_compressed else None
    path = path_of(crowd.method)
    if METHODS[crowd.method].client_streaming:
        stream = channel.stream_stream(path)(iter([request]), compression=compression)
    else:
        stream = channel.unary_stream(path)(request, timeout=CALL_SECONDS, compression=compression)
    try:
        await asyncio.sleep(crowd.pause)
        async for response in stream:
            yield response
            await asyncio.sleep(crowd.pause)
    finally:
        stream.cancel()
