"""What the programs in this directory share: their options, and the removal of their hosts whatever happens."""

import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import time

from cluster import SIZES
from harness import SIGNALS, Failure, argument_parser, interrupt_on_signals, report, require_binary
from network import missing


def parser(description):
    parser = argument_parser(description)
    parser.add_argument("--protocol", choices=SIZES, help="the protocol to test [default: one after the other]")
    parser.add_argument("--keep", action="store_true", help="keep the hosts after the test, until Ctrl-C")
    return parser


def options(parser, lacking=None):
    """Parses the command line. Exits if this machine cannot run the test."""
    options = parser.parse_args()
    if why := missing() or lacking:
        print(f"skipping the tests with a real network: {why}")
        sys.exit(1 if os.environ.get("CONSENSUSCTL_NO_SKIP") else 0)
    require_binary(options.binary)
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
    began = time.monotonic()
    directory = pathlib.Path(tempfile.mkdtemp(prefix=f"consensusctl-{protocol}-"))

    def say(text):
        report(protocol, text)

    test = create(protocol, directory)
    failed = False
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
        # The removal of the hosts must not be disturbed.
        signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
        test.remove()
        if not failed:
            shutil.rmtree(directory)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, SIGNALS)
    return not failed


def main(options, create):
    interrupt_on_signals()
    try:
        results = [
            passes(create, protocol, options.keep) for protocol in ([options.protocol] if options.protocol else SIZES)
        ]
    except KeyboardInterrupt:
        sys.exit("interrupted; everything was removed")
    sys.exit(0 if all(results) else 1)
