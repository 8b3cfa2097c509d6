"""What the strangers do to a cluster: latency, memory, descriptors, elections."""

import collections
import json
import math
import os
import signal
import subprocess
import threading
import time
from pathlib import Path

from harness import SIZES, CommandFailed, free_ports, processor_seconds

Latencies = collections.namedtuple("Latencies", ["p50", "p99", "max", "errors"])


class LocalCluster:
    """A cluster on this machine, which is removed at the end."""

    def __init__(self, binary, directory, protocol):
        self.environment = {**os.environ, "CONSENSUSCTL_STATE_DIR": str(directory)}
        self.binary = binary
        self.directory = directory / "strangers"
        self.protocol = protocol

    def __enter__(self):
        count = SIZES[self.protocol]
        first_port = free_ports(count)[0]
        self.run("cluster", "up", "--protocol", self.protocol, "--nodes", str(count), "--port", str(first_port))
        return self

    def __exit__(self, *_):
        self.run("cluster", "down")

    def run(self, *arguments):
        """The output of a command, or None if it has none."""
        command = [str(self.binary), *arguments, "--cluster", "strangers", "--output", "json"]
        done = subprocess.run(command, env=self.environment, capture_output=True, text=True)
        if done.returncode and not (arguments == ("status",) and done.stdout):
            raise CommandFailed(f"{' '.join(command)} failed: {done.stderr or done.stdout}")
        return json.loads(done.stdout) if done.stdout.startswith("{") else None

    def status(self):
        return self.run("status")

    def wait_until_healthy(self, seconds=30):
        """The status, which is healthy unless this takes too long."""
        end = time.monotonic() + seconds
        while not (status := self.status())["healthy"] and time.monotonic() < end:
            time.sleep(0.2)
        return status

    def put(self, concurrency, seconds):
        """The latencies of writes in milliseconds, and the number of errors. They are infinite if no node answers."""
        try:
            result = self.run("bench", "put", "--concurrency", str(concurrency), "--seconds", str(seconds))
        except CommandFailed:
            return Latencies(math.inf, math.inf, math.inf, concurrency)
        measured = result["measurements"][0]
        latency = measured["latency_ms"]
        errors = measured["errors"]
        return Latencies(
            latency["p50"],
            latency["p99"],
            latency["max"],
            sum(errors[kind] for kind in ("refused", "unknown", "unreachable")),
        )


class Processes:
    """The memory, descriptors and processor time of some processes."""

    def __init__(self, pids):
        self.pids = pids
        self.peak = dict.fromkeys(pids, 0)

    def memory(self, pid):
        """In MiB."""
        status = Path(f"/proc/{pid}/status").read_text()
        return int(status.split("VmRSS:")[1].split()[0]) >> 10

    def descriptors(self, pid):
        try:
            return len(os.listdir(f"/proc/{pid}/fd"))
        except FileNotFoundError:
            return 0

    def processor_seconds(self):
        """Of all processes together."""
        return processor_seconds(pid for pid in self.pids if Path(f"/proc/{pid}").exists())

    def watch(self, limit, stop):
        """Keeps `peak` up to date until `stop` is set. Kills a process before it takes the whole machine's memory."""
        while not stop.wait(0.2):
            for pid in self.pids:
                try:
                    used = self.memory(pid)
                except (OSError, IndexError):
                    continue
                self.peak[pid] = max(self.peak[pid], used)
                if used > limit:
                    os.kill(pid, signal.SIGKILL)

    def watching(self, limit):
        return _Watching(self, limit)


class _Watching:
    def __init__(self, processes, limit):
        self.stop = threading.Event()
        self.thread = threading.Thread(target=processes.watch, args=(limit, self.stop))

    def __enter__(self):
        self.thread.start()

    def __exit__(self, *_):
        self.stop.set()
        self.thread.join()
