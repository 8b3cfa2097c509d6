"""What the programs in this directory share: their options, and the removal of their hosts whatever happens."""

import argparse
import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time

from cluster import SIZES, Failure
from network import missing

BINARY = pathlib.Path(__file__).resolve().parents[2] / "target/release/consensusctl"
# These stop the test. It then removes the hosts, and must not be disturbed.
SIGNALS = [signal.SIGINT, signal.SIGTERM, signal.SIGHUP]


def parser(description):
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--protocol", choices=SIZES, help="the protocol to test [default: one after the other]")
    parser.add_argument("--keep", action="store_true", help="keep the hosts after the test, until Ctrl-C")
    parser.add_argument(
        "--binary",
        type=os.path.abspath,
        default=os.environ.get("CONSENSUSCTL", str(BINARY)),
        help="the program to test [default: $CONSENSUSCTL, or target/release/consensusctl]",
    )
    return parser


def options(parser, lacking=None):
    """Parses the command line. Exits if this machine cannot run the test."""
    options = parser.parse_args()
    if why := missing() or lacking:
        print(f"skipping the tests with a real network: {why}")
        sys.exit(1 if os.environ.get("CONSENSUSCTL_NO_SKIP") else 0)
    if not os.access(options.binary, os.X_OK):
        sys.exit(f"{options.binary} does not exist: run `cargo build --release`, or name another file with --binary")
    return options


def hold(cluster):
    """Lets the user look at the hosts until Ctrl-C."""
    print(f"the hosts are kept until Ctrl-C; their files are in {cluster.directory}. To run commands on one:")
    for host in cluster.network.hosts.values():
        print(f"  ip netns exec {host.namespace} bash", flush=True)
    try:
        signal.pause()
    except KeyboardInterrupt:
        pass


def passes(create, protocol, keep):
    """Runs the test that `create` returns: a `Cluster` with a method `run`."""
    began, directory = time.monotonic(), pathlib.Path(tempfile.mkdtemp(prefix=f"consensusctl-{protocol}-"))

    def say(text):
        print(f"{protocol}: {text}", flush=True)

    test, failed = create(protocol, directory), False
    try:
        test.run(say)
        if keep:
            hold(test)
        test.stop()
        say(f"passed in {time.monotonic() - began:.0f} s")
    except (Failure, RuntimeError, OSError, subprocess.SubprocessError) as error:
        failed = True
        # Where this runs, nobody may be able to read the files later.
        test.explain()
        say(f"FAILED: {error}")
        say(f"all files are in {directory}")
        if keep:
            hold(test)
    finally:
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        test.remove()
        if not failed:
            shutil.rmtree(directory)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    return not failed


def main(options, create):
    for number in SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        results = [
            passes(create, protocol, options.keep) for protocol in ([options.protocol] if options.protocol else SIZES)
        ]
    except KeyboardInterrupt:
        sys.exit("interrupted; everything was removed")
    sys.exit(0 if all(results) else 1)
