"""The trial `calls`, which measures each workload on each system.

Every measurement finds the same store. After a measurement that writes, its keys, leases and history are removed.
After the last round of such a workload, the clusters are replaced, because their logs and files have grown, too.
"""

import contextlib
import json
import sys
from typing import NamedTuple, TextIO

from clusters import Cluster, Figures, Setup, System, running_cluster
from table import Table

from harness import Failure

# The store that every workload runs on, as options of the load generator.
STORE = {"keys": 20_000, "value_size": 1024}
MAX_CALLERS = 8192


class Workload(NamedTuple):
    name: str
    # The numbers of callers, unless `--callers` gives others.
    callers: list[int]
    # The command and the options of the load generator.
    command: str
    options: dict[str, int]
    # Whether the workload leaves keys, leases or tokens behind.
    writes: bool = True
    # More callers would exhaust the machine's memory, or exceed a documented limit of the servers.
    max_callers: int = MAX_CALLERS
    needs_auth: bool = False
    # The user that makes the calls, if auth is enabled.
    user: str = "app"


class Schedule(NamedTuple):
    rounds: int
    seconds: float
    # The numbers of callers for all workloads, instead of their own.
    callers: list[int] | None


class Clusters:
    """A filled cluster for each system, which is started when it is first needed."""

    def __init__(self) -> None:
        self.running: dict[System, tuple[Cluster, contextlib.ExitStack]] = {}

    def get(self, system: System, setup: Setup) -> Cluster:
        if system in self.running:
            cluster, _ = self.running[system]
            if cluster.setup == setup:
                return cluster
            self.remove(system)
        with contextlib.ExitStack() as cleanup:
            cluster = cleanup.enter_context(running_cluster(system, setup))
            cluster.load("fill", **STORE)
            cluster.settle()
            self.running[system] = (cluster, cleanup.pop_all())
        return cluster

    def remove(self, system: System) -> None:
        if system in self.running:
            _, cleanup = self.running.pop(system)
            cleanup.close()

    def close(self) -> None:
        # The stack removes the other clusters even if the removal of one is interrupted.
        with contextlib.ExitStack() as removals:
            for system in self.running:
                removals.callback(self.remove, system)


class CallTrial:
    def __init__(self, systems: list[System], setup: Setup, schedule: Schedule, log: TextIO | None) -> None:
        """The first of `systems` is etcd. `log` gets each measurement as a line of JSON."""
        self.systems = systems
        self.setup = setup
        self.schedule = schedule
        self.log = log
        self.clusters = Clusters()
        self.failures = 0

    def run(self, workloads: list[Workload]) -> None:
        table = Table([system.name for system in self.systems])
        table.print_header()
        with contextlib.closing(self.clusters):
            for workload in workloads:
                for callers in self.schedule.callers or workload.callers:
                    if callers > workload.max_callers:
                        table.print_note(workload.name, callers, f"skipped: at most {workload.max_callers} callers")
                    else:
                        table.print_row(workload.name, callers, self.run_rounds(workload, callers))
                if workload.writes:
                    self.clusters.close()
        table.print_summary()

    def run_rounds(self, workload: Workload, callers: int) -> dict[str, list[Figures]]:
        """Returns the figures of each round, by system. A system that fails in any round is left out."""
        setup = self.setup._replace(auth=self.setup.auth or workload.needs_auth)
        rounds: dict[str, list[Figures]] = {system.name: [] for system in self.systems}
        for number in range(self.schedule.rounds):
            # Each round starts with another system, so that no system always has the same place.
            first = number % len(self.systems)
            for system in self.systems[first:] + self.systems[:first]:
                if system.name not in rounds:
                    continue
                labels = {"workload": workload.name, "callers": callers, "system": system.name, "round": number + 1}
                cluster = self.clusters.get(system, setup)
                try:
                    figures = self.measure(cluster, workload, callers)
                except Failure as failure:
                    print(f"error: {workload.name}, callers: {callers}: {failure}", file=sys.stderr)
                    self.record({**labels, "error": str(failure)})
                    self.failures += 1
                    self.clusters.remove(system)
                    del rounds[system.name]
                else:
                    self.record({**labels, **figures})
                    rounds[system.name].append(figures)
        return rounds

    def measure(self, cluster: Cluster, workload: Workload, callers: int) -> Figures:
        user = workload.user if cluster.setup.auth else None
        seconds = self.schedule.seconds
        figures = cluster.load(
            workload.command, callers=callers, seconds=seconds, warm_up=True, user=user, **workload.options
        )
        if workload.writes:
            cluster.load("reset")
        cluster.settle()
        return figures

    def record(self, measurement: dict[str, float | str]) -> None:
        if self.log:
            print(json.dumps(measurement), file=self.log, flush=True)
