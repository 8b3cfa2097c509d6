"""A cluster with one node on each host, set up as docs/how-to/hosts.md describes."""

import glob
import json
import os
import shutil
import subprocess

from harness import LIMIT, Failure, run, wait_until
from network import Network

PORT = 5001
# The number of nodes, and how many of them may fail at the same time.
SIZES = {"raft": (5, 2), "pbft": (4, 1)}
# The clocks of nodes 1, 2, and so on, in the syntax of libfaketime: correct, wrong, too fast and too slow.
CLOCKS = ["+0", "+400d", "-400d", "+0 x1.2", "+0 x0.8"]


class Cluster:
    """The nodes, and their operator, who shares a host with the clients."""

    def __init__(self, binary, protocol, directory, hosts=None):
        self.binary = binary
        self.protocol = protocol
        self.directory = directory
        size, self.tolerated = SIZES[protocol]
        self.ids = range(1, (hosts or size) + 1)
        self.network = Network([*(f"node-{id}" for id in self.ids), "client"])
        self.client = self.network.hosts["client"]
        self.addresses = {id: f"{self.host(id).address}:{PORT}" for id in self.ids}
        self.operator = directory / "operator"
        self.processes = {}

    def host(self, id):
        return self.network.hosts[f"node-{id}"]

    def home(self, id):
        return self.directory / f"node-{id}"

    def log(self, id):
        return self.home(id) / "node.log"

    def start(self):
        self.network.create()
        self.operator.mkdir()
        members = ",".join(self.addresses.values())
        self.consensusctl("cluster", "new", "cluster.toml", "--protocol", self.protocol, "--member", members)
        for id in self.ids:
            self.start_node(id)
        self.wait("healthy")

    def start_node(self, id):
        home = self.home(id)
        # Only what the page says, so that a file that it forgets is missed here.
        (home / "keys").mkdir(parents=True)
        shutil.copy(self.operator / "cluster.toml", home)
        for file in self.operator.glob(f"keys/node-{id}.*"):
            shutil.copy(file, home / "keys")
        run(self.binary, "node", "init", cwd=home, env=environment(home) | self.variables(id))
        self.run_node(id)

    def variables(self, id):
        """What a node has in its environment."""
        return clock(id)

    def run_node(self, id):
        home = self.home(id)
        command = [self.binary, "node"]
        with open(self.log(id), "a") as log:
            self.processes[id] = subprocess.Popen(
                self.host(id).command(*command),
                cwd=home,
                env=environment(home) | self.variables(id),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                # Otherwise, Ctrl-C would reach the nodes, too.
                start_new_session=True,
            )

    def consensusctl(self, *arguments, check=True):
        """Runs a command as the operator, and returns its output."""
        command = self.client.command(self.binary, *arguments)
        return run(*command, check=check, cwd=self.operator, env=environment(self.operator), timeout=2 * LIMIT)

    def wait(self, condition):
        self.consensusctl("wait", "--until", condition, "--config", "cluster.toml", "--timeout", f"{LIMIT}s")

    def status(self):
        return json.loads(self.consensusctl("status", "--config", "cluster.toml", "--output", "json", check=False))

    def leader(self):
        return wait_until(lambda: self.status()["leader"], "there is a leader")

    def check_processes(self):
        for id, process in self.processes.items():
            if process.poll() is not None:
                raise Failure(f"node {id} ended with status {process.returncode}")
            if "panicked" in self.log(id).read_text():
                raise Failure(f"node {id} panicked")

    def check_data(self):
        """All nodes must have the same data, once clients have stopped."""
        self.wait("converged")
        digests = {node["id"]: node["digest"] for node in self.status()["nodes"]}
        if len(digests) != len(self.ids) or len(set(digests.values())) != 1:
            raise Failure(f"the nodes have different data: {digests}")

    def stop(self):
        """Stops the nodes as a service manager does, and checks their logs on disk."""
        for process in self.processes.values():
            process.terminate()
        for id, process in self.processes.items():
            if process.wait(LIMIT) != 0:
                raise Failure(f"node {id} ended with status {process.returncode} after SIGTERM")
            verify = [self.binary, "wal", "verify", "--config", "cluster.toml"]
            run(*self.host(id).command(*verify), cwd=self.home(id), env=environment(self.home(id)))

    def explain(self):
        """Prints what is known about a failure."""
        for id in self.processes:
            print(f"\nthe end of {self.log(id)}:")
            print("".join(self.log(id).read_text().splitlines(keepends=True)[-20:]))

    def remove(self):
        """Removes the hosts and everything that runs on them, whatever has failed before."""
        for process in self.processes.values():
            process.kill()
            process.wait()
        self.network.remove()


def environment(home):
    """The environment of a user whose files are all in `home`."""
    return {"PATH": os.environ["PATH"], "HOME": str(home)}


def clock(id):
    """The environment variables that give a node its own wall clock."""
    library = glob.glob("/usr/lib*/*/faketime/libfaketimeMT.so.1")
    if not library:
        return {}
    return {"LD_PRELOAD": library[0], "FAKETIME": CLOCKS[id - 1], "FAKETIME_DONT_FAKE_MONOTONIC": "1"}
