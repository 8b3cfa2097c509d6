"""Clients that read and write a few keys through etcd's JSON API, and record what they see.

docs/reference/history-format.md describes the file that they write, and docs/reference/etcd-api.md the API.
"""

import base64
import http.client
import json
import random
import ssl
import threading
import time

KEYS = ["a", "b", "c"]
CLIENTS = 5
# How long each client waits between two calls. This also limits the length of the history.
PAUSE = 0.03
# Nodes respond before the timeout in the header, unless they cannot.
TIMEOUT = 3
HEADERS = {"Content-Type": "application/json", "Grpc-Timeout": f"{TIMEOUT}S"}
# More than fits into one packet of any network.
LARGE = 4000
# What large values consist of. A multiple of three characters, so that it is the same everywhere in base64.
FILLER = "..." * 20


def encode(text):
    return base64.b64encode(text.encode()).decode()


def decode(text):
    return base64.b64decode(text).decode()


class Load:
    """Clients in threads, until `stop`."""

    def __init__(self, host, addresses, authority, certificate, history, protocol):
        self.host = host
        self.addresses = addresses
        # Also checks that the node has a certificate for its address.
        self.tls = ssl.create_default_context(cafile=authority)
        self.tls.load_cert_chain(certificate)
        self.began = time.monotonic()
        self.lock = threading.Lock()
        self.writes = []
        # Why a thread has ended.
        self.failure = None
        # The last error of a connection or a call.
        self.last_error = None
        self.stopping = threading.Event()
        self.history = open(history, "w")
        self.write({"history": "consensusctl", "version": 1, "protocol": protocol, "source": "tests/network/run"})
        self.threads = [threading.Thread(target=self.run, args=[number]) for number in range(1, CLIENTS + 1)]

    def start(self):
        for thread in self.threads:
            thread.start()

    def stop(self):
        self.stopping.set()
        for thread in self.threads:
            if thread.ident:
                thread.join()
        self.history.close()

    def now(self):
        return int((time.monotonic() - self.began) * 1_000_000)

    def write(self, line):
        self.history.write(json.dumps(line, separators=(",", ":")) + "\n")

    def note(self, fact):
        """Adds a fact for people who read the history."""
        with self.lock:
            self.write({"at": self.now(), "fact": fact})

    def writes_since(self, time):
        """How many writes were called after `time` and have succeeded: all of them, and the large ones."""
        with self.lock:
            sizes = [size for invoked, size in self.writes if invoked > time]
        return len(sizes), sum(size >= LARGE for size in sizes)

    def run(self, number):
        try:
            self.host.enter()
            Client(self, number).run()
        except Exception as error:  # Reported by the main thread.
            self.failure = error
            raise


class Client:
    """One client, which makes one call at a time and uses another node after every failure."""

    def __init__(self, load, number):
        self.load = load
        self.number = number
        self.random = random.Random(number)
        self.connection = None
        self.node = None
        self.count = 0
        # The revision at which this client last saw each key change.
        self.seen = dict.fromkeys(KEYS, 0)

    def run(self):
        while not self.load.stopping.wait(PAUSE):
            if self.connection is None and not self.connect():
                continue
            self.call(*self.random.choice([self.range, self.put, self.swap])(self.random.choice(KEYS)))

    def connect(self):
        self.node = self.random.choice(list(self.load.addresses))
        host, port = self.load.addresses[self.node].split(":")
        connection = http.client.HTTPSConnection(host, int(port), timeout=1, context=self.load.tls)
        try:
            connection.connect()
        except OSError as error:
            self.load.last_error = f"cannot connect to node {self.node}: {error}"
            return False
        connection.sock.settimeout(TIMEOUT + 1)
        # A lost connection must not be replaced unnoticed: the call may have been executed.
        connection.auto_open = False
        self.connection = connection
        return True

    # Each of the following returns the path of a call, its body, and the operation as it is recorded.

    def range(self, key):
        return "range", {"key": encode(key)}, {"range": {"key": key}}

    def put(self, key):
        value = self.value()
        return "put", {"key": encode(key), "value": encode(value)}, {"put": {"key": key, "value": value}}

    def swap(self, key):
        """Replaces a value if it is still the one that this client saw last, and otherwise reads the new one."""
        seen = self.seen[key]
        _, put, recorded_put = self.put(key)
        _, get, recorded_get = self.range(key)
        compare = {"key": encode(key), "target": "MOD", "result": "EQUAL", "mod_revision": str(seen)}
        body = {"compare": [compare], "success": [{"request_put": put}], "failure": [{"request_range": get}]}
        compare = {"key": key, "result": "equal", "target": {"mod": seen}}
        return "txn", body, {"txn": {"compare": [compare], "success": [recorded_put], "failure": [recorded_get]}}

    def value(self):
        """A value that no other call writes. Some do not fit into one packet."""
        self.count += 1
        value = f"{self.number}-{self.count}"
        return (value + FILLER * LARGE)[:LARGE] if self.count % 10 == 0 else value

    def call(self, path, body, op):
        invoked = self.load.now()
        reply = None
        why = None
        try:
            self.connection.request("POST", f"/v3/kv/{path}", json.dumps(body), HEADERS)
            response = self.connection.getresponse()
            reply = json.loads(response.read())
            if response.status != 200:
                why = reply["message"]
                reply = None
        except (OSError, http.client.HTTPException, ValueError) as error:
            why = f"{type(error).__name__}: {error}"
        completed = self.load.now()
        line = {"client": self.number, "node": self.node, "invoked": invoked}
        if reply is None:
            # Errors of the JSON API do not say whether a write may still be executed.
            self.connection.close()
            self.connection = None
            self.load.last_error = f"node {self.node}: {why}"
            line |= {"op": op, "outcome": {"unknown": why}}
        else:
            line |= {"completed": completed, "op": op, "outcome": {"ok": self.recorded(path, reply)}}
        with self.load.lock:
            self.load.write(line)
            if reply is not None and (path == "put" or reply.get("succeeded")):
                self.load.writes.append((invoked, len(json.dumps(body))))

    def recorded(self, kind, reply):
        """A reply as it is recorded. JSON has 64-bit numbers as strings, and leaves out zeros."""
        result = {"revision": int(reply["header"]["revision"])}
        if kind == "range":
            result["kvs"] = [self.pair(pair) for pair in reply.get("kvs", [])]
            result["count"] = int(reply.get("count", 0))
        if kind == "txn":
            result["succeeded"] = reply.get("succeeded", False)
            parts = [part for response in reply["responses"] for part in response.items()]
            result["responses"] = [self.recorded(name.removeprefix("response_"), part) for name, part in parts]
        return {kind: result}

    def pair(self, pair):
        key = decode(pair["key"])
        mod = int(pair["mod_revision"])
        self.seen[key] = mod
        result = {"key": key, "value": decode(pair["value"]), "mod": mod}
        return result | {"create": int(pair["create_revision"]), "version": int(pair["version"])}
