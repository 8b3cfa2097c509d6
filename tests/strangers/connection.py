"""Connections whose owner decides about every byte."""

import asyncio
import socket
import ssl
import struct


class Connection:
    """A TCP connection. `tally` counts what it sends."""

    def __init__(self, address, tally):
        self.address = address
        self.tally = tally
        self.socket = socket.socket()
        self.socket.setblocking(False)

    async def __aenter__(self):
        try:
            await asyncio.get_running_loop().sock_connect(self.socket, self.address)
        except BaseException:
            self.socket.close()
            raise
        self.tally["connections"] += 1
        return self

    async def __aexit__(self, *_):
        self.socket.close()

    async def send(self, payload):
        await asyncio.get_running_loop().sock_sendall(self.socket, payload)
        self.tally["bytes"] += len(payload)

    async def receive(self):
        """Some bytes, or none if the other end has closed the connection."""
        return await asyncio.get_running_loop().sock_recv(self.socket, 1 << 16)

    async def until_closed(self):
        """Reads until the other end closes the connection."""
        while await self.receive():
            pass

    def reset(self):
        """Closes the connection with a reset instead of an orderly end."""
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()


class TlsConnection(Connection):
    """A TLS connection that keeps what it sends, so that it can be sent again."""

    def __init__(self, address, tally, context):
        super().__init__(address, tally)
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.incoming, self.outgoing)
        self.recording = bytearray()

    async def __aenter__(self):
        await super().__aenter__()
        try:
            await self._repeat(self.tls.do_handshake)
        except BaseException:
            self.socket.close()
            raise
        self.tally["handshakes"] += 1
        return self

    async def _flush(self):
        if pending := self.outgoing.read():
            self.recording += pending
            await super().send(pending)

    async def _repeat(self, step, *arguments):
        while True:
            try:
                result = step(*arguments)
                await self._flush()
                return result
            except ssl.SSLWantReadError:
                await self._flush()
                received = await super().receive()
                if not received:
                    raise ConnectionResetError("closed during TLS") from None
                self.incoming.write(received)

    async def send(self, payload):
        await self._repeat(self.tls.write, payload)

    async def receive(self):
        try:
            return await self._repeat(self.tls.read, 1 << 16)
        except (ConnectionResetError, ssl.SSLZeroReturnError):
            return b""


def tls_context(certificate=None):
    """Settings that trust every node, with a certificate of one's own or without."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    if certificate:
        context.load_cert_chain(certificate)
    return context


def client_hello():
    """The first bytes of a client that wants TLS."""
    outgoing = ssl.MemoryBIO()
    try:
        tls_context().wrap_bio(ssl.MemoryBIO(), outgoing).do_handshake()
    except ssl.SSLWantReadError:
        return outgoing.read()
