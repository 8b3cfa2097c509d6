"""A cgroup that limits the memory of one server. Needs root privileges."""

import os
from pathlib import Path

MOUNT = Path("/sys/fs/cgroup")


class MemoryCgroup:
    def __init__(self, name: str, limit: int) -> None:
        lines = (line.split(":") for line in Path("/proc/self/cgroup").read_text().splitlines())
        own = next((path for _, controllers, path in lines if controllers == "memory"), None)
        self.is_version_1 = own is not None
        # In version 2, a cgroup with processes cannot limit its children.
        parent = MOUNT / f"memory{own}" if self.is_version_1 else MOUNT
        self.directory = parent / f"consensusctl-{os.getpid()}-{name}"
        self.directory.mkdir()
        (self.directory / ("memory.limit_in_bytes" if self.is_version_1 else "memory.max")).write_text(str(limit))

    def launcher(self) -> list[str]:
        """The words that run a command in this cgroup."""
        return ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', str(self.directory)]

    def anonymous_bytes(self) -> int:
        """The memory that no file backs, which the kernel cannot take back."""
        statistics = dict(line.split() for line in (self.directory / "memory.stat").read_text().splitlines())
        return int(statistics["total_rss" if self.is_version_1 else "anon"])

    def remove(self) -> None:
        self.directory.rmdir()
