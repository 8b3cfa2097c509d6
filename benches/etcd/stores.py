"""The trials `large`, `restart` and `idle`, which measure what it costs to keep a store."""

import functools
import statistics
import time
from collections.abc import Callable
from typing import NamedTuple

from clusters import (
    Cluster,
    Etcd,
    Figures,
    Setup,
    System,
    resident_bytes,
    running_cluster,
    running_seconds,
    written_bytes,
)

from harness import SIZES, Failure

MIB = 1 << 20
SECONDS_PER_DAY = 24 * 60 * 60
# The number of puts in the load generator's call `txn`.
PUTS_PER_TXN = 100
# A large store is overwritten in this many steps, and compacted after each.
STEPS_PER_STORE = 16
# For how long an idle node is observed, after it had half as long to settle.
IDLE_SECONDS = 30


class Store(NamedTuple):
    """The content of a large store."""

    name: str
    keys: int
    value_size: int
    # The load generator's call that writes the keys.
    call: str

    def calls_per_step(self) -> int:
        keys_per_call = PUTS_PER_TXN if self.call == "txn" else 1
        return self.keys // keys_per_call // STEPS_PER_STORE


SMALL_STORE = Store("64 MiB", keys=64 * MIB // 4096, value_size=4096, call="put")
LARGE_STORE = Store("1 GiB", keys=1024 * MIB // 4096, value_size=4096, call="put")
MANY_KEYS = Store("a million keys", keys=1_000_000, value_size=256, call="txn")


class Writer:
    """Writes the keys of a store to a cluster, again and again."""

    def __init__(self, cluster: Cluster, store: Store) -> None:
        self.cluster = cluster
        self.store = store
        self.calls = 0

    def write_step(self) -> float:
        """Writes the next part of the keys, and compacts. Returns the seconds that this took."""
        store = self.store
        calls = store.calls_per_step()
        options = {"keys": store.keys, "value_size": store.value_size, "first": self.calls, "compact_every": calls}
        self.calls += calls
        callers = 4 if store.call == "txn" else 64
        return self.cluster.load(store.call, calls=calls, callers=callers, **options)["seconds"]

    def fill(self) -> None:
        for _ in range(STEPS_PER_STORE):
            self.write_step()

    def snapshot_index(self) -> float:
        return self.cluster.metric("consensusctl_snapshot_index")

    def write_cycle(self) -> list[float]:
        """Overwrites keys until the next snapshot is saved, or on etcd about as many. Returns each step's seconds."""
        if isinstance(self.cluster, Etcd):
            return [self.write_step() for _ in range(STEPS_PER_STORE * 2 // 3)]
        index = self.snapshot_index()
        seconds = []
        while self.snapshot_index() == index:
            seconds.append(self.write_step())
        return seconds

    def write_until_snapshot_is_near(self) -> None:
        """Overwrites keys until the log after the snapshot is nearly long enough for another snapshot."""
        self.write_cycle()
        if isinstance(self.cluster, Etcd):
            return
        # The first snapshot may be of a part of the store. The next two give the length of a cycle.
        self.write_cycle()
        previous = self.snapshot_index()
        self.write_cycle()
        latest = self.snapshot_index()
        nearly_due = latest + 0.85 * (latest - previous)
        while self.cluster.metric("etcd_server_proposals_applied_total") < nearly_due:
            self.write_step()
        if self.snapshot_index() != latest:
            raise Failure("a snapshot was saved earlier than expected, which would shorten the restart")


# Measures one round on a cluster that has been prepared for it.
Round = Callable[[], Figures]


def prepare_large(store: Store, cluster: Cluster) -> Round:
    writer = Writer(cluster, store)
    writer.fill()
    writer.write_cycle()

    def measure() -> Figures:
        step_seconds = statistics.mean(writer.write_cycle())
        return {f"puts/s of 4 KiB, {store.name}": store.calls_per_step() / step_seconds}

    return measure


def prepare_restart(store: Store, cluster: Cluster) -> Round:
    writer = Writer(cluster, store)
    writer.fill()
    writer.write_until_snapshot_is_near()
    cluster.kill()

    def measure() -> Figures:
        seconds = cluster.start()
        cluster.kill()
        return {f"seconds to restart, {store.name}": seconds}

    return measure


def prepare_idle(cluster: Cluster) -> Round:
    time.sleep(IDLE_SECONDS / 2)

    def measure() -> Figures:
        nodes = len(cluster.ports)
        seconds_before = cluster.total(running_seconds)
        bytes_before = cluster.total(written_bytes)
        time.sleep(IDLE_SECONDS)
        cluster.require_running()
        seconds = (cluster.total(running_seconds) - seconds_before) / nodes
        written = (cluster.total(written_bytes) - bytes_before) / nodes
        return {
            "idle, resident MiB": cluster.total(resident_bytes) / nodes / MIB,
            "idle, % of a core": 100 * seconds / IDLE_SECONDS,
            "idle, MB written a day": written / 1e6 * SECONDS_PER_DAY / IDLE_SECONDS,
        }

    return measure


class StoreTrials(NamedTuple):
    binary: str
    etcd: System
    setup: Setup
    rounds: int
    # `small`, `large` or `both`.
    stores: str

    def run(self, trials: list[str]) -> None:
        print(f"{'':<42} {'consensusctl':>12} {'etcd':>10} {'ratio':>6}   lowest and highest")
        if "large" in trials:
            for store in self.selected(small=SMALL_STORE, large=LARGE_STORE):
                self.compare("raft", functools.partial(prepare_large, store))
        if "restart" in trials:
            # Transactions fill a store faster than single puts.
            for store in self.selected(small=MANY_KEYS, large=LARGE_STORE._replace(call="txn")):
                self.compare("raft", functools.partial(prepare_restart, store))
        if "idle" in trials:
            for protocol in SIZES:
                self.compare(protocol, prepare_idle)

    def selected(self, **stores: Store) -> list[Store]:
        """The stores that `--stores` asks for."""
        return [store for size, store in stores.items() if self.stores in (size, "both")]

    def compare(self, protocol: str, prepare: Callable[[Cluster], Round]) -> None:
        """Prints a row for each figure of a round."""
        ours = []
        etcds = []
        with running_cluster(System(protocol, self.binary, protocol), self.setup) as cluster:
            measure_ours = prepare(cluster)
            with running_cluster(self.etcd, self.setup) as etcd:
                measure_etcd = prepare(etcd)
                for _ in range(self.rounds):
                    ours.append(measure_ours())
                    etcds.append(measure_etcd())
        for name in ours[0]:
            print_row(f"{protocol}, {name}", [figures[name] for figures in ours], [figures[name] for figures in etcds])


def print_row(name: str, ours: list[float], etcds: list[float]) -> None:
    row = f"{name:<42} {statistics.median(ours):>12.1f} {statistics.median(etcds):>10.1f}"
    if all(etcds):
        ratios = [our / etcd for our, etcd in zip(ours, etcds, strict=True)]
        row += f" {statistics.median(ratios):>6.2f}   {min(ratios):.2f} to {max(ratios):.2f}"
    print(row, flush=True)
