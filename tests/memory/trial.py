"""Sends random mixes of legal calls to servers with little memory. No server may be killed.

Each seed draws a store of up to 90 % of the quota, and up to five crowds of up to 2048 callers. A crowd repeats one
kind of call, and reads its responses at once, slowly or never. Afterwards, the cluster must accept a write again.

Each node runs in a cgroup of its own. Behind a gateway, only the gateway does, and the quota is as large as its memory.
Needs root privileges.
"""

import argparse
import asyncio
import contextlib
import functools
import itertools
import sys
from pathlib import Path

sys.path[1:1] = [str(Path(__file__).resolve().parents[2] / folder) for folder in ["tests/support", "benches/etcd"]]
import grpc
from clusters import Cluster, Setup, System, running_cluster

from callers import Outcomes, call, churn, clear, connect, prepare, run_crowd
from cgroup import MemoryCgroup
from harness import LIMIT, Failure, argument_parser, exit_with, interrupt_on_signals, report, require_binary
from mixes import Mix, draw_mix

SYSTEMS = ["raft", "pbft", "raft-gateway", "pbft-gateway"]
# A node's default quota is this fraction of its memory.
QUOTA_DIVISOR = 8
SAMPLE_SECONDS = 0.05


def parse() -> argparse.Namespace:
    parser = argument_parser(__doc__)
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=SYSTEMS, help="[default: all]")
    parser.add_argument("--mib", nargs="+", type=int, default=[128, 256, 1024], help="[default: 128 256 1024]")
    parser.add_argument("--seeds", type=int, default=10, help="mixes for each system and size [default: 10]")
    parser.add_argument("--first-seed", type=int, default=1, help="[default: 1]")
    parser.add_argument("--seconds", type=float, default=10, help="how long the crowds call [default: 10]")
    parser.add_argument("--verbose", action="store_true", help="also describe the mixes that pass")
    return parser.parse_args()


class Trial:
    """One mix on a new cluster."""

    def __init__(self, system: System, limit: int, seed: int) -> None:
        self.system = system
        self.limit = limit
        self.quota = limit if system.gateway else limit // QUOTA_DIVISOR
        self.mix: Mix = draw_mix(seed, self.quota)
        self.outcomes = [Outcomes() for _ in self.mix.crowds]
        self.cgroups: list[MemoryCgroup] = []
        self.peak = 0

    async def run(self, seconds: float) -> None:
        setup = Setup(self.launcher, issuer=self.system.program, quota_bytes=self.quota)
        try:
            with running_cluster(self.system, setup) as cluster:
                await self.load(cluster, seconds)
        finally:
            for cgroup in self.cgroups:
                cgroup.remove()

    def launcher(self, server: str) -> list[str]:
        if self.system.gateway and server != "gateway":
            return []
        self.cgroups.append(MemoryCgroup(server, self.limit))
        return self.cgroups[-1].launcher()

    async def load(self, cluster: Cluster, seconds: float) -> None:
        calls = asyncio.create_task(self.make_calls(cluster.endpoints, seconds))
        try:
            while not calls.done():
                await asyncio.sleep(SAMPLE_SECONDS)
                self.peak = max(self.peak, *(cgroup.anonymous_bytes() for cgroup in self.cgroups))
                cluster.require_running()
            await calls
        except grpc.aio.AioRpcError as error:
            raise Failure(f"the store could not be filled: {error.details()}") from None
        finally:
            calls.cancel()
            await asyncio.wait([calls])

    async def make_calls(self, ports: list[int], seconds: float) -> None:
        async with connect(ports[0]) as channel:
            await prepare(channel, self.mix.contents)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds), asyncio.TaskGroup() as tasks:
                    for crowd, outcomes in zip(self.mix.crowds, self.outcomes):
                        tasks.create_task(run_crowd(crowd, ports, outcomes))
                    if self.mix.has_churn:
                        tasks.create_task(churn(channel, self.mix.contents))
            try:
                await asyncio.wait_for(write_again(channel), LIMIT)
            except TimeoutError:
                raise Failure(f"no write has succeeded for {LIMIT} seconds") from None

    def describe(self) -> str:
        keys, value_bytes = self.mix.contents
        lines = [f"  {keys} values of {value_bytes} bytes" + ", deleted and written again" * self.mix.has_churn]
        for crowd, outcomes in zip(self.mix.crowds, self.outcomes):
            how = f"{crowd.callers} callers on {crowd.connections} connections, reading after {crowd.pause} s"
            lines.append(f"  {crowd.method} {crowd.example}, {how}" + ", with gzip" * crowd.is_compressed)
            lines += [f"    {count} {outcome}" for outcome, count in outcomes.most_common(3)]
        return "\n".join(lines)


async def write_again(channel: grpc.aio.Channel) -> None:
    while True:
        with contextlib.suppress(grpc.aio.AioRpcError):
            await clear(channel)
            await call(channel, "Put", key=b"last")
            return
        await asyncio.sleep(0.5)


async def main() -> int:
    options = parse()
    require_binary(options.binary)
    interrupt_on_signals()
    failures = 0
    seeds = itertools.count(options.first_seed)
    for name, mib, _ in itertools.product(options.systems, options.mib, range(options.seeds)):
        seed = next(seeds)
        protocol, _, gateway = name.partition("-")
        trial = Trial(System(name, options.binary, protocol, bool(gateway)), mib << 20, seed)
        say = functools.partial(report, f"--systems {name} --mib {mib} --first-seed {seed}")
        try:
            await trial.run(options.seconds)
        except Failure as failure:
            failures += 1
            say(f"FAILED: {failure}\n{trial.describe()}")
        else:
            say(f"at most {trial.peak >> 20} MiB" + f"\n{trial.describe()}" * options.verbose)
    return int(failures > 0)


if __name__ == "__main__":
    exit_with(lambda: asyncio.run(main()))
