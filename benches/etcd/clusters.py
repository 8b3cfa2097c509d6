"""Starts the clusters that are compared, and runs the load generator against them."""

import contextlib
import functools
import json
import os
import re
import ssl
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

from harness import ROOT, SIZES, Failure, free_ports, run, wait_until

LOAD_TARGET = ROOT / "target/etcd-load"
# The password of all users. The clusters are temporary, and listen only on the loopback address.
PASSWORD = "benchmark"
# How many seconds the load generator may take beyond its `--seconds`, to prepare and to await the last calls.
LOAD_GRACE_SECONDS = 180
# A cluster has settled once it uses less than this share of a core for an interval.
SETTLED_UTILIZATION = 0.1
SETTLE_INTERVAL_SECONDS = 0.05
MAX_SETTLE_SECONDS = 3

# The output of the load generator, by name.
Figures = dict[str, float]


class System(NamedTuple):
    """Something that serves etcd's API."""

    name: str
    program: str
    # `etcd`, `raft` or `pbft`.
    protocol: str
    gateway: bool = False


class Setup(NamedTuple):
    """What all clusters of a comparison have in common."""

    # The words before the command line of a server, by its name: `gateway`, or `n` and a number.
    launcher: Callable[[str], list[str]]
    # The consensusctl that issues certificates for etcd, so that all systems use the same kind of key.
    issuer: str
    tls: bool = False
    auth: bool = False
    # The default is the most that etcd recommends.
    quota_bytes: int = 8 << 30


class Cluster:
    """A cluster whose servers are processes of this script. A subclass gives the command lines of the nodes."""

    def __init__(self, system: System, setup: Setup, directory: Path) -> None:
        self.system = system
        self.setup = setup
        self.directory = directory
        size = SIZES["raft" if system.protocol == "etcd" else system.protocol]
        ports = free_ports(2 * size + 1)
        self.ports = ports[:size]
        self.peer_ports = ports[size:-1]
        self.gateway_port = ports[-1]
        # The ports that the load generator calls.
        self.endpoints = list(self.ports)
        self.scheme = "https" if setup.tls else "http"
        self.config = directory / "cluster.toml"
        self.authority = directory / "keys/authority.crt"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        # The user that the load generator logs in as, once auth is enabled.
        self.user: str | None = None

    def node_command(self, node: int) -> list[str]:
        raise NotImplementedError

    def create_config(self, program: str, protocol: str) -> None:
        """Writes the configuration of a cluster of consensusctl, and the certificates beside it."""
        members = ",".join(f"127.0.0.1:{port}" for port in self.ports)
        run(program, "cluster", "new", self.config, f"--protocol={protocol}", f"--member={members}")

    def start(self) -> float:
        """Starts all nodes, and returns the seconds until each node has acknowledged a put."""
        started = time.monotonic()
        for node in range(len(self.ports)):
            self.spawn(f"n{node}", self.node_command(node))
        for port in self.ports:
            self.await_answer(port, "v3/kv/put", {"key": "AA=="})
        return time.monotonic() - started

    def enable_auth(self) -> None:
        self.load("enable-auth")
        self.user = "root"

    def start_gateway(self) -> None:
        """Starts a gateway, which from now on gets all calls."""
        program = self.system.program
        command = [program, "gateway", f"--config={self.config}", f"--listen=127.0.0.1:{self.gateway_port}"]
        if self.system.protocol == "pbft":
            # The gateway is this cluster's only client, so it can have the key that `kv` would use.
            command.append(f"--key={self.directory}/keys/client-1001.key")
        if self.setup.tls:
            run(program, "keys", "certify", f"--config={self.config}", "--client=gateway", "--host=127.0.0.1")
            command.append(f"--certificate={self.directory}/keys/client-gateway.pem")
        if self.setup.auth:
            command.append(f"--user=root:{PASSWORD}")
        self.spawn("gateway", command)
        self.await_answer(self.gateway_port, "readyz")
        self.endpoints = [self.gateway_port]

    def spawn(self, name: str, command: list[str]) -> None:
        words = [*self.setup.launcher(name), *command]
        with self.log_path(name).open("w") as log:
            self.processes[name] = subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=log)

    def log_path(self, name: str) -> Path:
        return self.directory / f"{name}.log"

    def require_running(self) -> None:
        for name, process in self.processes.items():
            if process.poll() is not None:
                last_lines = "\n".join(self.log_path(name).read_text().splitlines()[-5:])
                raise Failure(f"{name} of {self.system.name} has exited with code {process.returncode}:\n{last_lines}")

    def kill(self) -> None:
        for process in self.processes.values():
            process.kill()
        for process in self.processes.values():
            process.wait()
        self.processes.clear()

    @functools.cached_property
    def opener(self) -> urllib.request.OpenerDirector:
        """Opens URLs without a proxy, and trusts the cluster's CA."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if self.setup.tls:
            context.load_verify_locations(self.authority)
        return urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context)
        )

    def http(self, port: int, path: str, body: dict[str, str] | None = None) -> str:
        data = None if body is None else json.dumps(body).encode()
        url = f"{self.scheme}://127.0.0.1:{port}/{path}"
        request = urllib.request.Request(url, data, {"content-type": "application/json"})
        # A put that arrives before a leader is elected may never be answered.
        with self.opener.open(request, timeout=0.5 if data else 60) as response:
            return response.read().decode()

    def await_answer(self, port: int, path: str, body: dict[str, str] | None = None) -> None:
        ask = functools.partial(self.http, port, path, body)
        what = f"{self.system.name} answers /{path}"
        wait_until(ask, what, interval=0.02, retry_on=OSError, check=self.require_running)

    def metric(self, name: str) -> float:
        return float(re.search(rf"^{name} (\S+)", self.http(self.ports[0], "metrics"), re.MULTILINE)[1])

    def load(self, command: str, **options: float | str | None) -> Figures:
        """Runs the load generator, and returns its figures, if any. `True` is a flag, and `None` omits an option."""
        options = {
            "endpoints": ",".join(f"127.0.0.1:{port}" for port in self.endpoints),
            "server_pids": ",".join(str(process.pid) for process in self.processes.values()),
            "cacert": str(self.authority) if self.setup.tls else None,
            "user": self.user,
            "password": PASSWORD,
            **options,
        }
        words = [LOAD_TARGET / "release/etcd-load", command]
        for name, value in options.items():
            flag = f"--{name.replace('_', '-')}"
            if value is not None:
                words.append(flag if value is True else f"{flag}={value}")
        timeout = options.get("seconds", 0) + LOAD_GRACE_SECONDS
        try:
            result = subprocess.run(words, text=True, capture_output=True, timeout=timeout)
        except subprocess.TimeoutExpired:
            raise Failure(f"`{command}` on {self.system.name} has not ended after {timeout} seconds") from None
        self.require_running()
        if result.returncode != 0:
            reason = result.stderr.strip().removeprefix("error: ") or f"exit code {result.returncode}"
            raise Failure(f"`{command}` on {self.system.name}: {reason}")
        return json.loads(result.stdout or "{}")

    def settle(self) -> None:
        """Waits for background work, such as a snapshot, which would otherwise slow the next measurement down."""
        deadline = time.monotonic() + MAX_SETTLE_SECONDS
        while time.monotonic() < deadline:
            before = self.total(running_seconds)
            time.sleep(SETTLE_INTERVAL_SECONDS)
            # The difference is negative if a thread has ended.
            if 0 <= self.total(running_seconds) - before < SETTLED_UTILIZATION * SETTLE_INTERVAL_SECONDS:
                return

    def total(self, measure: Callable[[Path], float]) -> float:
        """The sum of a measure of a process over all servers."""
        return sum(measure(Path(f"/proc/{process.pid}")) for process in self.processes.values())


class Etcd(Cluster):
    def __init__(self, system: System, setup: Setup, directory: Path) -> None:
        super().__init__(system, setup, directory)
        if setup.tls:
            self.create_config(setup.issuer, "raft")

    def node_command(self, node: int) -> list[str]:
        client_url = f"{self.scheme}://127.0.0.1:{self.ports[node]}"
        peer_urls = [f"{self.scheme}://127.0.0.1:{port}" for port in self.peer_ports]
        members = ",".join(f"n{number}={url}" for number, url in enumerate(peer_urls))
        command = [
            self.system.program,
            f"--name=n{node}",
            f"--data-dir={self.directory}/n{node}",
            f"--initial-cluster={members}",
            f"--listen-client-urls={client_url}",
            f"--advertise-client-urls={client_url}",
            f"--listen-peer-urls={peer_urls[node]}",
            f"--initial-advertise-peer-urls={peer_urls[node]}",
            f"--quota-backend-bytes={self.setup.quota_bytes}",
        ]
        if self.setup.tls:
            pem = self.directory / f"keys/node-{node + 1}.pem"
            command += [f"--{flag}-file={pem}" for flag in ["cert", "key", "peer-cert", "peer-key"]]
            command.append(f"--peer-trusted-ca-file={self.authority}")
        return command


class Consensusctl(Cluster):
    def __init__(self, system: System, setup: Setup, directory: Path) -> None:
        super().__init__(system, setup, directory)
        self.create_config(system.program, system.protocol)
        self.config.write_text(f"quota_bytes = {setup.quota_bytes}\n{self.config.read_text()}")

    def node_command(self, node: int) -> list[str]:
        data_dir = self.directory / f"n{node}"
        command = [self.system.program, "node", f"--id={node + 1}", f"--config={self.config}", f"--data-dir={data_dir}"]
        return command if data_dir.exists() else [*command, "--create"]


@contextlib.contextmanager
def running_cluster(system: System, setup: Setup) -> Iterator[Cluster]:
    """Runs a new cluster during a `with` block, and then removes it."""
    with tempfile.TemporaryDirectory(prefix="consensusctl-etcd-") as directory:
        kind = Etcd if system.protocol == "etcd" else Consensusctl
        cluster = kind(system, setup, Path(directory))
        try:
            cluster.start()
            if setup.auth:
                cluster.enable_auth()
            if system.gateway:
                cluster.start_gateway()
            yield cluster
        finally:
            cluster.kill()


def running_seconds(process: Path) -> float:
    """The processor time of a process's threads. Unlike clock ticks, this measure does not miss short wake-ups."""
    nanoseconds = 0
    for thread in (process / "task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            nanoseconds += int((thread / "schedstat").read_text().split()[0])
    return nanoseconds / 1e9


def written_bytes(process: Path) -> int:
    return int(re.search(r"^write_bytes: (\d+)", (process / "io").read_text(), re.MULTILINE)[1])


def resident_bytes(process: Path) -> int:
    return int((process / "statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
