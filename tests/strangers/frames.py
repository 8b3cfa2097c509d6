"""The bytes of HTTP/2, gRPC and protobuf, including those that no library would send."""

import functools

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

DATA = 0
HEADERS = 1
RST_STREAM = 3
SETTINGS = 4
PING = 6
WINDOW_UPDATE = 8
CONTINUATION = 9
END_STREAM = 1
ACK = 1
END_HEADERS = 4
INITIAL_WINDOW_SIZE = 4

# How many bytes of data the other end accepts before it says anything.
INITIAL_ROOM = 65_535

# The reason that a client gives when it cancels a call.
CANCEL = (8).to_bytes(4, "big")


def frame(kind, flags, stream, payload=b""):
    """A frame of HTTP/2 (RFC 9113, 4.1)."""
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def settings(window=None):
    """The client's first bytes. `window` is how much the other end may send on each stream."""
    payload = b"" if window is None else INITIAL_WINDOW_SIZE.to_bytes(2, "big") + window.to_bytes(4, "big")
    # Nodes send their settings first, and grant larger windows only once these are acknowledged.
    return PREFACE + frame(SETTINGS, 0, 0, payload) + frame(SETTINGS, ACK, 0)


def _integer(value, prefix):
    """An integer of HPACK (RFC 7541, 5.1)."""
    limit = (1 << prefix) - 1
    if value < limit:
        return bytes([value])
    encoded = bytearray([limit])
    value = value - limit
    while value >= 128:
        encoded.append(value % 128 + 128)
        value //= 128
    return bytes([*encoded, value])


def field(name, value, indexed=False):
    """A header that is not compressed. With `indexed`, the other end must remember it."""
    name, value = (text if isinstance(text, bytes) else str(text).encode() for text in (name, value))
    start = b"\x40" if indexed else b"\x00"
    return start + _integer(len(name), 7) + name + _integer(len(value), 7) + value


@functools.lru_cache(100)
def block(path, headers=()):
    """The header block of a call."""
    fields = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "localhost")]
    fields += [("content-type", "application/grpc"), ("te", "trailers"), *headers]
    return b"".join(field(*pair) for pair in fields)


def call(stream, path, body=None, headers=()):
    """A call: its headers and, if there is a body, one message that ends it."""
    begin = frame(HEADERS, END_HEADERS, stream, block(path, headers))
    return begin if body is None else begin + data(stream, message(body), END_STREAM)


def data(stream, payload, flags=0):
    """A body, in frames of the size that every receiver accepts."""
    pieces = [payload[at : at + 16384] for at in range(0, len(payload), 16384)] or [b""]
    last = len(pieces) - 1
    return b"".join(frame(DATA, flags if n == last else 0, stream, piece) for n, piece in enumerate(pieces))


def message(body, compressed=False, length=None):
    """A message of gRPC. `length` is what the prefix claims."""
    return bytes([compressed]) + (len(body) if length is None else length).to_bytes(4, "big") + body


def _varint(value):
    encoded = bytearray()
    while value >= 128:
        encoded.append(value % 128 + 128)
        value //= 128
    return bytes([*encoded, value])


def proto(fields):
    """A protobuf message, from numbers of fields to integers, bytes, or lists of these."""
    encoded = b""
    for number, values in fields.items():
        for value in values if isinstance(values, list) else [values]:
            if isinstance(value, int):
                encoded += _varint(number << 3) + _varint(value)
            else:
                encoded += _varint(number << 3 | 2) + _varint(len(value)) + value
    return encoded


def split(received):
    """The complete frames in `received`, as (kind, flags, stream, payload), and the bytes after them."""
    frames = []
    at = 0
    while len(received) - at >= 9:
        end = at + 9 + int.from_bytes(received[at : at + 3], "big")
        if end > len(received):
            break
        stream = int.from_bytes(received[at + 5 : at + 9], "big") & 0x7FFF_FFFF
        frames.append((received[at + 3], received[at + 4], stream, received[at + 9 : end]))
        at = end
    return frames, received[at:]
