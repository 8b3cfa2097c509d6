"""What the Python tests share: options, reports, waiting, ports and processes.

A test adds this folder to `sys.path`, and then imports this module.
"""

import argparse
import contextlib
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# For each protocol, the number of nodes in the smallest cluster that tolerates a fault.
SIZES = {"raft": 3, "pbft": 4}
# How many seconds anything may take. Most things take a few, but if a PBFT replica has left a view on its own, the
# others follow it only after ten seconds, or later if that happened before.
LIMIT = 120
# The signals that stop a test.
SIGNALS = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]
# Opens URLs directly, even if the environment names a proxy.
OPENER = urllib.request.build_opener(urllib.request.ProxyHandler({}))


# --- Options


def argument_parser(description):
    """A parser with the option `--binary`, whose value becomes an absolute path."""
    release = ROOT / (os.environ.get("CARGO_TARGET_DIR") or "target") / "release/consensusctl"
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--binary",
        type=_find_program,
        default=os.environ.get("CONSENSUSCTL") or str(release),
        help="the consensusctl to run [default: $CONSENSUSCTL, or the release build]",
    )
    return parser


def _find_program(name):
    if not os.path.isfile(name):
        name = shutil.which(name) or name
    return os.path.abspath(name)


def require_binary(binary):
    """Exits, with a remedy, unless the file can be executed."""
    if not os.path.isfile(binary) or not os.access(binary, os.X_OK):
        build = "cargo build --release --bin consensusctl"
        sys.exit(f"{binary} is not a program: run `{build}`, or name another file with --binary")


def hide_users_cluster():
    """Clears the variables through which a command could reach the cluster that the user works with."""
    for name in ["CLUSTER", "CONFIG", "ENDPOINTS", "CACERT", "CERT"]:
        os.environ[f"CONSENSUSCTL_{name}"] = ""


# --- Reports


class Failure(Exception):
    """The test has failed. The message gives the reason."""


class CommandFailed(Failure):
    """A command has exited with an error."""


def require(condition, what):
    if not condition:
        raise Failure(f"this does not hold: {what}")


def report(subject, text):
    """Prints a line of progress at once, even if the output goes to a file."""
    print(f"{subject}: {text}", flush=True)


def exit_with(main):
    """Calls `main`, and exits with its result. A `Failure` is printed without a traceback, and gives exit code 1."""
    try:
        sys.exit(main())
    except Failure as failure:
        sys.exit(f"error: {failure}")
    except KeyboardInterrupt:
        print("interrupted", file=sys.stderr)
        sys.exit(128 + signal.SIGINT)


# --- Waiting


def wait_until(condition, what, *, seconds=LIMIT, interval=0.2, retry_on=(), check=None):
    """Waits until `condition` returns something true, and returns that value. Raises `Failure` after `seconds`.

    If `condition` raises an exception of a type in `retry_on`, the wait continues. `check` is called before each
    attempt, and any exception from `check` ends the wait.
    """
    deadline = time.monotonic() + seconds
    last_error = ""
    while True:
        if check:
            check()
        try:
            if result := condition():
                return result
        except retry_on as error:
            last_error = f" (last error: {error})"
        if time.monotonic() > deadline:
            raise Failure(f"timed out after {seconds} seconds: {what}{last_error}")
        time.sleep(interval)


# --- Ports


def free_ports(count):
    """A range of free ports, below the ports that the kernel gives to outgoing connections."""
    for _ in range(1000):
        first = random.randrange(10_000, 32_000)
        ports = range(first, first + count)
        with contextlib.suppress(OSError):
            for port in ports:
                socket.create_server(("127.0.0.1", port)).close()
            return ports
    raise Failure(f"found no {count} consecutive free ports")


# --- Processes


def interrupt_on_signals():
    """Makes each of `SIGNALS` raise `KeyboardInterrupt`, so that the test cleans up as it does after Ctrl-C."""
    for number in SIGNALS:
        signal.signal(number, signal.default_int_handler)


def run(*command, check=True, **options):
    """Runs a command, and returns its output. With `check`, a failure raises `CommandFailed` with the messages."""
    words = [str(word) for word in command]
    result = subprocess.run(words, text=True, capture_output=True, **options)
    if check and result.returncode != 0:
        raise CommandFailed(f"{' '.join(words)}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout


@contextlib.contextmanager
def running(*command, output=subprocess.DEVNULL, **options):
    """Runs a program during a `with` block, and then kills the program and its children."""
    with subprocess.Popen(command, stdout=output, stderr=output, start_new_session=True, **options) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def processor_seconds(pids):
    """The processor time that the processes have used together, in user mode and in the kernel."""
    ticks = 0
    for pid in pids:
        # The fields after the program's name; see proc_pid_stat(5).
        fields = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()
        ticks += int(fields[11]) + int(fields[12])
    return ticks / os.sysconf("SC_CLK_TCK")
