"""Draws a mix: the contents of a store, and crowds of callers that each repeat one kind of call.

Requests are filled in by the names and types of their fields, so a new method is drawn without a change here. A new
field of an unknown meaning is an error.
"""

import itertools
import math
import random
from typing import NamedTuple

from google.protobuf.descriptor import Descriptor, FieldDescriptor

from api import METHODS, encode_request

# These methods change who serves or who may call, and so would end the trial.
LEFT_OUT = {"MemberAdd", "MemberRemove", "MemberUpdate", "MemberPromote", "MoveLeader", "Downgrade", "AuthEnable"}
# How much more often than others a method is drawn, because its fields decide its cost.
WEIGHTS = {"Range": 12, "RangeStream": 4, "Put": 12, "DeleteRange": 4, "Txn": 16, "Watch": 16, "Snapshot": 3}

PREFIX = b"data/"
PREFIX_END = b"data0"
LEASES = range(1, 17)
# What a value counts towards the quota, besides its bytes.
VALUE_OVERHEAD = 256
# A little less than the default of `max_request_bytes`.
MAX_REQUEST_BYTES = 1400 << 10
MAX_TXN_OPS = 128
# More keys would take too long to write.
MAX_KEYS = 200_000
# The most that the requests of a crowd may take in the memory of this script.
MAX_CROWD_BYTES = 512 << 20
# How many different requests a crowd sends.
VARIANTS = 16
# How many transactions begin with a put, so that their reads, too, go through the log.
WRITING_SHARE = 0.4


class Contents(NamedTuple):
    keys: int
    value_bytes: int


class Crowd(NamedTuple):
    method: str
    requests: list[bytes]
    # The fields of the first request, for people.
    example: str
    callers: int
    connections: int
    # The seconds that a caller waits before it reads each response.
    pause: float
    is_compressed: bool


class Mix(NamedTuple):
    contents: Contents
    crowds: list[Crowd]
    # Whether all keys are deleted and written again while the crowds call.
    has_churn: bool


def key_of(number: int) -> bytes:
    return b"%s%08d" % (PREFIX, number)


def draw_mix(seed: int, quota: int) -> Mix:
    rng = random.Random(seed)
    value_bytes = _draw_size(rng, MAX_REQUEST_BYTES)
    keys = int(quota * rng.uniform(0.3, 0.9)) // (value_bytes + VALUE_OVERHEAD)
    contents = Contents(min(keys, MAX_KEYS), value_bytes)
    crowds = [_draw_crowd(rng, contents) for _ in range(rng.randint(1, 5))]
    return Mix(contents, crowds, has_churn=rng.random() < 0.5)


def _draw_size(rng: random.Random, most: int) -> int:
    """A number from 1 to `most`: any magnitude, but often the largest."""
    return most if rng.random() < 0.2 else round(math.exp(rng.uniform(0, math.log(most))))


def _draw_crowd(rng: random.Random, contents: Contents) -> Crowd:
    names = sorted(set(METHODS) - LEFT_OUT)
    [method] = rng.choices(names, [WEIGHTS.get(name, 1) for name in names])
    shape = rng.random()
    drawn = [_Request(shape, variant, contents).draw(METHODS[method].input_type) for variant in range(VARIANTS)]
    requests = [encode_request(method, fields) for fields in drawn]
    callers = min(rng.choice([1, 16, 128, 512, 2048]), MAX_CROWD_BYTES // (len(requests[0]) + 1))
    connections = min(callers, rng.choice([1, 8, 128, 512]))
    pause = rng.choice([0, 0, 0.5, 60])
    return Crowd(method, requests, _describe(drawn[0]), callers, connections, pause, rng.random() < 0.15)


def _describe(value: object) -> str:
    match value:
        case dict():
            return "{" + ", ".join(f"{name}: {_describe(part)}" for name, part in value.items() if part) + "}"
        case list():
            return f"{len(value)} x {_describe(value[0])}"
        case bytes() if len(value) > 32:
            return f"{len(value)} bytes"
    return repr(value)


class _Request:
    """Draws the fields of one request. Requests of the same `shape` differ only in the things that they name."""

    def __init__(self, shape: float, variant: int, contents: Contents) -> None:
        self.rng = random.Random(shape)
        self.variant = variant
        self.contents = contents
        # No key comes up twice, because a transaction may write each key only once.
        self.keys = itertools.count(variant * contents.keys // VARIANTS)
        # The bytes that the value being drawn may have.
        self.room = MAX_REQUEST_BYTES

    def draw(self, message: Descriptor) -> dict[str, object]:
        fields = [field for field in message.fields if field.containing_oneof is None]
        # Of the alternatives, the first is the one that does the most, such as creating a watch.
        fields += [self.rng.choice([one.fields[0], self.rng.choice(one.fields)]) for one in message.oneofs]
        drawn = {field.name: self._draw_field(field) for field in fields}
        if message.name == "Compare":
            # The target must name the alternative that has the value.
            drawn["target"] = message.oneofs[0].fields.index(fields[-1])
        if drawn.get("range_end"):
            drawn["key"] = PREFIX
        if drawn.get("ignore_value"):
            drawn["value"] = b""
        if drawn.get("ignore_lease"):
            drawn["lease"] = 0
        return drawn

    def _draw_field(self, field: FieldDescriptor) -> object:
        if field.is_repeated:
            return self._draw_list(field)
        if field.message_type:
            return self.draw(field.message_type)
        if field.enum_type:
            return self.rng.choice([0, self.rng.choice(field.enum_type.values).number])
        if field.type == field.TYPE_BOOL:
            return self.rng.random() < (0.5 if field.name == "prev_kv" else 0.25)
        value = self._draw_by_name(field.name)
        return value.decode() if field.type == field.TYPE_STRING else value

    def _draw_list(self, field: FieldDescriptor) -> list[object]:
        """Elements of one shape. Only the outermost transaction has any."""
        if not field.message_type or self.room < MAX_REQUEST_BYTES:
            return []
        count = self.rng.choice([1, 8, MAX_TXN_OPS] if field.name == "success" else [0, 0, 0, 1, 8])
        shape = self.rng.random()
        elements = []
        for _ in range(count):
            self.rng.seed(shape)
            self.room = MAX_REQUEST_BYTES // 3 // count
            elements.append(self.draw(field.message_type))
        self.room = MAX_REQUEST_BYTES
        if field.name == "success" and count > 1 and shape < WRITING_SHARE:
            elements[0] = {"request_put": {"key": b"written"}}
        return elements

    def _draw_by_name(self, name: str) -> bytes | int:
        match name:
            case "key":
                return key_of(next(self.keys))
            case "range_end":
                return self.rng.choice([b"", key_of(self.contents.keys // 10 + 1), PREFIX_END, PREFIX_END])
            case "value":
                return self.rng.randbytes(_draw_size(self.rng, self.room))
            case "name" | "user" | "role":
                return b"name-%d" % self.variant
            case "password":
                return b"password"
            case "hashedPassword":
                return b""
            case "lease":
                return LEASES[self.variant]
            case "ID":
                return self.rng.choice([0, LEASES[self.variant]])
            case "TTL":
                return self.rng.choice([2, 600])
            case "limit":
                return self.rng.choice([0, 0, 500])
            case "start_revision":
                return self.rng.choice([0, 1])
            case "revision" | "rev" | "version" | "create_revision" | "mod_revision" | "watch_id" | "memberID":
                return 0
            case "min_mod_revision" | "min_create_revision":
                return self.rng.choice([0, 0, 0, 0, 1])
            case "max_mod_revision" | "max_create_revision":
                return 0
        raise NotImplementedError(f"the field `{name}` has no values yet")
