"""Writes, lists and watches at two API servers, and the comparison of what they saw."""

import collections
import contextlib
import itertools
import json
import time

from harness import LIMIT, require
from sandbox import UNREACHABLE, Refused

DEFAULT = "/api/v1/namespaces/default"
DEPLOYMENTS = "/apis/apps/v1/namespaces/default/deployments"
POD = {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": [{"name": "web", "image": "none"}]}}
# No kubelet would confirm that a pod has ended.
POD["spec"]["terminationGracePeriodSeconds"] = 0
# The API servers have a cache for the first resource, and pass watches of the second on to the store. Unlike most
# resources, both answer a deletion with its revision.
CACHED = "serviceaccounts"
UNCACHED = "podtemplates"

Event = collections.namedtuple("Event", "revision type name labels")


def revision(object):
    return int(object["metadata"]["resourceVersion"])


def event(type, object):
    return Event(revision(object), type, object["metadata"]["name"], json.dumps(object["metadata"]["labels"]))


def versions(listing):
    return {item["metadata"]["name"]: revision(item) for item in listing["items"]}


def deploy(server):
    """Creates the deployment that `scale` scales."""
    spec = {"selector": {"matchLabels": POD["metadata"]["labels"]}, "template": POD}
    server.call("POST", DEPLOYMENTS, {"metadata": {"name": "web"}, "spec": spec})


def scale(box, server, replicas):
    """Needs both the controller manager and the scheduler."""
    box.wait_until(
        lambda: server.call("PATCH", f"{DEPLOYMENTS}/web", {"spec": {"replicas": replicas}}), "the deployment is scaled"
    )

    def nodes():
        return [pod["spec"].get("nodeName") for pod in server.get(f"{DEFAULT}/pods")["items"]]

    box.wait_until(lambda: nodes() == ["imaginary"] * replicas, f"{replicas} pods are scheduled")


class Watch:
    """Follows objects as an informer does: with a streaming list, and with another if its revision has expired."""

    def __init__(self, server, path):
        self.server = server
        self.path = path
        self.events = []
        self.objects = {}
        self.revision = 0
        self.listing = True
        self.is_over = False
        # The ranges of revisions for which it got a list instead of events.
        self.lists = []

    def follow(self):
        start = f"resourceVersion={self.revision}"
        if self.listing:
            self.objects = {}
            start = "sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
        with self.server.open("GET", f"{self.path}&watch=1&allowWatchBookmarks=true&{start}") as stream:
            for line in stream:
                if self.is_over:
                    return
                self.on_event(**json.loads(line))

    def on_event(self, type, object):
        if type == "ERROR":
            self.listing |= object["code"] == 410
            raise Refused(object["code"], object["message"])
        if type == "BOOKMARK":
            if "k8s.io/initial-events-end" in object["metadata"].get("annotations", {}):
                self.lists.append(range(self.revision + 1, revision(object) + 1))
                self.revision = revision(object)
                self.listing = False
            return
        self.objects[object["metadata"]["name"]] = revision(object)
        if type == "DELETED":
            del self.objects[object["metadata"]["name"]]
        if not self.listing:
            require(revision(object) > self.revision, f"{event(type, object)} is later than revision {self.revision}")
            self.events.append(event(type, object))
            self.revision = revision(object)


class Load:
    """Each server has a watch and a writer, which looks for each of its writes in a list from the other server.

    A writer pauses for at least `pause` seconds after each write.
    """

    def __init__(self, box, servers, resource, pause=0.02):
        self.box = box
        self.servers = servers
        self.resource = resource
        self.pause = pause
        self.path = f"{DEFAULT}/{resource}"
        self.all = f"{self.path}?labelSelector=name"
        self.acknowledged = []
        self.unknown = set()
        self.lists = collections.Counter()
        self.writing = True
        first = self.write(servers[0], "ADDED", "first")
        self.watches = [Watch(server, self.all) for server in servers]
        for watch in self.watches:
            box.background(self.watcher, watch)
            box.wait_until(lambda: watch.lists, f"a streaming list of {resource} is complete")
            require(watch.objects == {"first": first.revision}, f"the streaming list has {first}")
        self.writers = [box.background(self.writer, *pair) for pair in itertools.permutations(servers)]

    def watcher(self, watch):
        while not watch.is_over:
            with contextlib.suppress(*UNREACHABLE):
                watch.follow()
            time.sleep(0.1)

    def write(self, server, type, name, timeout=LIMIT):
        method, suffix = {"ADDED": ("POST", ""), "MODIFIED": ("PUT", f"/{name}"), "DELETED": ("DELETE", f"/{name}")}[
            type
        ]
        body = {"metadata": {"name": name, "labels": {"name": name, "by": method}}, "template": POD}
        self.unknown.add((type, name))
        written = event(
            type, server.call(method, f"{self.path}{suffix}?timeout={timeout}s", None if type == "DELETED" else body)
        )
        self.unknown.remove((type, name))
        self.acknowledged.append(written)
        return written

    def writer(self, server, other):
        for count in itertools.takewhile(lambda _: self.writing, itertools.count()):
            name = f"object-{server.port}-{count}"
            try:
                for type in ["ADDED", "MODIFIED", "DELETED"][: 1 + count % 3]:
                    began = time.monotonic()
                    written = self.write(server, type, name, timeout=2)
                    listed = versions(other.get(f"{self.all}%3D{name}&timeout=2s"))
                    require(
                        listed == ({} if type == "DELETED" else {name: written.revision}),
                        f"the list {listed} shows {written}",
                    )
                    self.lists[other] += 1
                    # On a busy machine, this leaves restarted nodes the time to catch up.
                    time.sleep(min(1, self.pause + 2 * (time.monotonic() - began)))
            except UNREACHABLE as error:
                # Nobody else writes this object, so it can be neither missing nor in conflict.
                require(getattr(error, "status", None) not in (404, 409), f"each write happens exactly once: {error}")
                time.sleep(0.1)

    def wait_for_progress(self, count, what):
        """Waits until each writer has found `count` more of its writes."""
        goals = {server: self.lists[server] + count for server in self.servers}
        self.box.wait_until(lambda: all(self.lists[server] >= goal for server, goal in goals.items()), what)

    def finish(self):
        self.writing = False
        self.box.wait_until(lambda: not any(writer.is_alive() for writer in self.writers), "the writers stop")
        last = self.write(self.servers[0], "ADDED", "last")
        self.box.wait_until(
            lambda: all(watch.revision >= last.revision for watch in self.watches), f"all watches get {last}"
        )
        for watch in self.watches:
            watch.is_over = True
        history = sorted(set(self.acknowledged).union(*(watch.events for watch in self.watches)))
        invented = {(e.type, e.name) for e in set(history) - set(self.acknowledged)} - self.unknown
        require(not invented, f"somebody wrote {invented}")
        stored = versions(self.servers[0].get(self.all))
        for latest in {e.name: e for e in history}.values():
            now = stored.get(latest.name)
            kept = now == (None if latest.type == "DELETED" else latest.revision)
            replaced = ("MODIFIED" if now else "DELETED", latest.name) in self.unknown
            require(kept or replaced, f"the store has kept {latest}")
        for watch in self.watches:
            missed = [e for e in set(history) - set(watch.events) if not any(e.revision in gap for gap in watch.lists)]
            require(not missed, f"a watch of {self.resource} got {missed}")
            require(watch.objects == stored, f"a watch of {self.resource} ends with the stored objects")
        # An API server rebuilds a cache whose node has no leader, and may then tell its watchers to list again.
        expired = sum(len(watch.lists) - 1 for watch in self.watches)
        require(self.resource == CACHED or not expired, "a watch of the store can always be resumed")
        events = sum(len(watch.events) for watch in self.watches)
        self.box.say(
            f"{self.resource}: nothing lost or stale in {len(self.acknowledged)} writes "
            f"({len(self.unknown)} more unanswered), "
            f"{self.lists.total()} lists and {events} events ({expired} watches expired)"
        )
