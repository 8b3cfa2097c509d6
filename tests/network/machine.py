"""A host with its own systemd. It sees this machine's /usr, read-only, and nothing else of its files."""

import os
import pathlib
import signal
import subprocess

from harness import LIMIT, run, wait_until

# $1: the host's directory. Of the system's units, only the journal remains.
BOOT = r"""
mount -t tmpfs -o mode=755 tmpfs "$1/root" && cd "$1/root"
mkdir -p usr proc sys dev run tmp root etc/systemd/system var/lib/consensusctl var/log var/tmp
for dir in bin sbin lib lib64; do ln -s usr/$dir $dir; done
mount -o bind,ro /usr usr
mount --bind "$1/local" usr/local
mount --bind "$1/home" root
mount --bind "$1/volume" var/lib/consensusctl
for dir in system system-generators; do mount -t tmpfs tmpfs usr/lib/systemd/$dir; done
cp /usr/lib/systemd/system/systemd-journald.s* usr/lib/systemd/system
for target in sysinit basic multi-user; do
  printf '[Unit]\nDefaultDependencies=no\nWants=systemd-journald.service\n' >usr/lib/systemd/system/$target.target
done
echo root:x:0:0::/root:/bin/sh >etc/passwd && echo root:x:0: >etc/group && : >etc/machine-id
mount -t tmpfs -o mode=755 tmpfs dev && cp -a /dev/null /dev/zero /dev/full /dev/random /dev/urandom /dev/tty dev
ln -s pts/ptmx dev/ptmx
mount -t proc proc proc && mount -o bind,ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys && mount -t cgroup2 cgroup2 sys/fs/cgroup
pivot_root . tmp && umount -l /tmp && mount --make-rshared /
exec env -i container=other /usr/lib/systemd/systemd --unit=multi-user.target
"""


def cgroups():
    """Where the unified hierarchy is mounted; `None` if it is not."""
    mounts = (line.split() for line in open("/proc/mounts"))
    return next((pathlib.Path(path) for _, path, kind, *_ in mounts if kind == "cgroup2"), None)


class Machine:
    """`home` is root's directory on it, and `volume` is mounted at /var/lib/consensusctl."""

    def __init__(self, host, directory):
        self.home = directory / "home"
        self.volume = directory / "volume"
        self.cgroup = cgroups() / host.namespace
        for path in [self.home, self.volume, directory / "root", directory / "local", self.cgroup]:
            path.mkdir(parents=True)
        enter = ["sh", "-ec", 'echo $$ >"$0/cgroup.procs"; exec "$@"', self.cgroup]
        unshare = ["unshare", "--mount", "--pid", "--cgroup", "--ipc", "--uts", "--kill-child"]
        command = enter + host.command(*unshare, "sh", "-ec", BOOT, "boot", directory)
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)

    def systemd(self):
        return subprocess.run(["pgrep", "-P", str(self.process.pid)], text=True, capture_output=True).stdout.strip()

    def wait_until_booted(self):
        wait_until(lambda: os.path.exists(f"/proc/{self.systemd()}/root/run/systemd/journal/socket"), "systemd runs")

    def run(self, line):
        """Runs a line in root's shell, and returns its output."""
        environment = {"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root"}
        return run(
            "nsenter", "--all", "--target", self.systemd(), "sh", "-ec", f"cd; {line}", env=environment, timeout=LIMIT
        )

    def remove(self):
        if pid := self.systemd():
            os.kill(int(pid), signal.SIGKILL)
        self.process.wait()
        for path, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(path)
