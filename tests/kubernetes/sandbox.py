"""A store and a Kubernetes control plane on this machine, set up as docs/how-to/kubernetes.md describes."""

import contextlib
import http.client
import json
import os
import pathlib
import re
import secrets
import select
import shutil
import signal
import ssl
import subprocess
import sys
import tempfile
import threading
import time

from harness import (
    LIMIT,
    ROOT,
    SIGNALS,
    Failure,
    free_ports,
    interrupt_on_signals,
    report,
    require,
    require_binary,
    wait_until,
)

PATH = f"{ROOT}/target/kubernetes/bin:{os.environ['PATH']}"
QUOTA = 4 << 30
# What a call raises if its server is not there, or goes away.
UNREACHABLE = (OSError, http.client.HTTPException)
# The address that kubeadm is told, because it replaces a loopback address. Nothing listens there.
ADVERTISED = "192.0.2.1"
CA = "pki/etcd/ca.crt"
CERT = "pki/apiserver-etcd-client.crt"
KEY = "pki/apiserver-etcd-client.key"
PKI = f"""
[pki.members]
ca = "{CA}"
subject = "store-{{id}}"
cert = "pki/etcd/store-{{id}}.crt"
key = "pki/etcd/store-{{id}}.key"
[pki.operators]
ca = "{CA}"
subjects = ["kube-etcd-healthcheck-client"]
cert = "pki/etcd/healthcheck-client.crt"
key = "pki/etcd/healthcheck-client.key"
[pki.clients]
ca = "{CA}"
subjects = ["kube-apiserver-etcd-client"]
"""


class Sandbox:
    """A directory with kubeadm's certificates, and the processes that run in it. They end with the `with` block."""

    def __init__(self, name, binary):
        require_binary(binary)
        if not shutil.which("kube-apiserver", path=PATH):
            sys.exit("Kubernetes is not installed: run tests/kubernetes/install")
        self.name = name
        self.binary = binary
        self.began = time.monotonic()
        self.ports = iter(free_ports(40))
        self.processes = {}
        self.errors = []
        self.token = secrets.token_hex()

    def __enter__(self):
        interrupt_on_signals()
        self.directory = home = pathlib.Path(tempfile.mkdtemp(prefix=f"consensusctl-kubernetes-{self.name}-"))
        environment = {
            "PATH": f"{home}:{PATH}",
            "HOME": str(home),
            "TMPDIR": str(home),
            "KUBEADM_INIT_DRYRUN_DIR": str(home),
        }
        self.inside = {"cwd": home, "env": environment | {"CONSENSUSCTL_PASSWORD": self.token}, "text": True}
        with contextlib.ExitStack() as on_failure:
            on_failure.push(self)
            self.kubeadm("certs all")
            self.write("tokens", f"{self.token},admin,1,system:masters\n")
            self.tls = ssl.create_default_context(cafile=home / CA)
            self.tls.load_cert_chain(home / CERT, home / KEY)
            on_failure.pop_all()
        return self

    def __exit__(self, _kind, error, _traceback):
        for number in SIGNALS:
            signal.signal(number, signal.SIG_IGN)
        names = list(self.processes)
        for name in reversed(names):
            self.stop(name)
        if isinstance(error, Exception):
            # Where this runs, nobody may be able to read the files later.
            for name in names:
                print(
                    f"\nthe end of {name}.log:",
                    *(line[:300] for line in self.read(f"{name}.log").splitlines()[-10:]),
                    sep="\n",
                )
            self.say(f"FAILED; all files are in {self.directory}")
        else:
            shutil.rmtree(self.directory)
        if isinstance(error, (Failure, KeyboardInterrupt)):
            sys.exit(str(error) or "interrupted; everything was removed")

    def say(self, text):
        report(f"{self.name} ({time.monotonic() - self.began:.0f} s)", text)

    def read(self, name):
        return (self.directory / name).read_text()

    def write(self, name, text):
        (self.directory / name).touch(0o600)
        (self.directory / name).write_text(text)
        return name

    def run(self, *command, check=True, stderr=subprocess.STDOUT, input=""):
        command = [str(word) for word in command]
        result = subprocess.run(
            command, stdout=subprocess.PIPE, stderr=stderr, input=input, timeout=2 * LIMIT, **self.inside
        )
        require(not check or result.returncode == 0, f"`{' '.join(command)}` succeeds\n{result.stdout}")
        return result.stdout

    def start(self, name, *command):
        with open(self.directory / f"{name}.log", "a") as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            self.processes[name] = subprocess.Popen(command, **streams, start_new_session=True, **self.inside)

    def stop(self, name, number=signal.SIGKILL):
        """Sends the signal (0 for none), and returns the exit code."""
        self.processes[name].send_signal(number)
        self.processes[name].wait(LIMIT)
        return self.processes.pop(name).returncode

    def background(self, function, *arguments):
        """Starts a thread. If it fails, so does the next `check`."""

        def guarded():
            try:
                function(*arguments)
            except Exception as error:
                self.errors.append(error)

        thread = threading.Thread(target=guarded, daemon=True)
        thread.start()
        return thread

    def check(self):
        for name, process in self.processes.items():
            require(process.poll() is None, f"{name} runs (its exit code is {process.returncode})")
        if self.errors:
            raise self.errors[0]

    def wait_until(self, condition, what):
        """Waits until `condition` returns something true, and returns that."""
        return wait_until(condition, what, retry_on=UNREACHABLE, check=self.check)

    def kubeadm(self, phase, node="control-plane", **cluster):
        init = {"kind": "InitConfiguration", "localAPIEndpoint": {"advertiseAddress": ADVERTISED}}
        init["nodeRegistration"] = {"name": node, "criSocket": f"unix://{self.directory}/none"}
        cluster |= {
            "kind": "ClusterConfiguration",
            "kubernetesVersion": "v1.34.3",
            "certificatesDir": f"{self.directory}/pki",
        }
        cluster["apiServer"] = {"certSANs": ["127.0.0.1"]}
        text = "\n---\n".join(json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4"} | part) for part in (init, cluster))
        return self.run("kubeadm", "init", "phase", *phase.split(), "--config", self.write("kubeadm.yaml", text))

    def certify_members(self, ids):
        self.run("rm", "pki/etcd/peer.crt", "pki/etcd/peer.key")
        for id in ids:
            self.kubeadm("certs etcd-peer", node=f"store-{id}")
            for file in list(self.directory.glob("pki/etcd/peer.*")):
                file.rename(file.with_stem(f"store-{id}"))


class Refused(http.client.HTTPException):
    def __init__(self, status, text):
        super().__init__(f"status {status}: {text}")
        self.status = status


class Http:
    """A client of a port on this machine, with a connection for each thread."""

    def __init__(self, port, tls=None, token=None):
        self.port = port
        self.tls = tls
        self.token = token
        self.local = threading.local()
        self.url = f"{'https' if tls else 'http'}://127.0.0.1:{port}"

    @contextlib.contextmanager
    def open(self, method, path, body=None, accept="*/*"):
        connection = vars(self.local).pop("idle", None) or (
            http.client.HTTPSConnection("127.0.0.1", self.port, timeout=LIMIT, context=self.tls)
            if self.tls
            else http.client.HTTPConnection("127.0.0.1", self.port, timeout=LIMIT)
        )
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            # The server has closed it. The request opens it again.
            connection.close()
        headers = {
            "Accept": accept,
            "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
        }
        headers |= {"Authorization": f"Bearer {self.token}"} if self.token else {}
        connection.request(method, path, body and json.dumps(body).encode(), headers)
        response = connection.getresponse()
        if response.status >= 300:
            raise Refused(response.status, f"{method} {path}: {response.read()[:2000].decode(errors='replace')}")
        yield response
        if response.isclosed():
            self.local.idle = connection

    def call(self, method, path, body=None):
        with self.open(method, path, body) as response:
            text = response.read().decode()
        return json.loads(text) if text.startswith("{") else text

    def get(self, path):
        return self.call("GET", path)


class Store:
    """A cluster that demands certificates from kubeadm's CA.

    On PBFT, auth is enabled, and each API server has a gateway. `settings` are lines for the protocol's section of
    the configuration.
    """

    def __init__(self, box, protocol, size, api_servers=1, liar=None, settings=""):
        self.box = box
        self.liar = liar
        self.nodes = {id: Http(next(box.ports), box.tls) for id in range(1, size + 1)}
        self.gateways = {1002 + n: Http(next(box.ports), box.tls) for n in range(api_servers) if protocol == "pbft"}
        # What each API server connects to.
        self.endpoints = [[gateway] for gateway in self.gateways.values()] or [list(self.nodes.values())] * api_servers
        box.certify_members(self.nodes)
        members = ",".join(f"127.0.0.1:{node.port}" for node in self.nodes.values())
        self.command(
            f"cluster new cluster.toml --protocol {protocol} --member {members} --pki {box.write('pki.toml', PKI)}"
        )
        # The API server compacts.
        config = re.sub(r"(?m)^keep_(revisions|minutes) .*\n", "", box.read("cluster.toml"))
        config += f"\n[{protocol}]\n{settings}"
        box.write("cluster.toml", config)
        for id in self.nodes:
            self.start_node(id, "--create")
        self.wait()
        self.command(f"config set quota_bytes {QUOTA}")
        for id in self.gateways:
            self.command(f"keys add {id}")
        if self.gateways:
            self.command("user add root", input=box.token)
            self.command("auth enable")
        box.write("client.pem", box.read(KEY) + box.read(CERT))
        self.start_gateways()

    def command(self, line, **options):
        return self.box.run(self.box.binary, *line.split(), **options)

    def start_node(self, id, *flags):
        attack = ["--malicious=wrong-reply"] if id == self.liar else []
        self.box.start(
            f"node-{id}",
            self.box.binary,
            "node",
            f"--id={id}",
            f"--data-dir=node-{id}",
            "--laboratory",
            *attack,
            *flags,
        )

    def start_gateways(self):
        for id, gateway in self.gateways.items():
            flags = f"""--config cluster.toml --key keys/client-{id}.key --cacert {CA} --cert client.pem
                --listen 127.0.0.1:{gateway.port}
                --certificate pki/etcd/server.crt --certificate-key pki/etcd/server.key
                --client-ca {CA} --client-subject kube-apiserver-etcd-client --user root --share-user"""
            self.box.start(f"gateway-{id}", self.box.binary, "gateway", *flags.split())
            self.box.wait_until(lambda: gateway.get("/health"), f"gateway {id} is healthy")

    def wait(self):
        for id, node in self.nodes.items():
            self.box.wait_until(lambda: node.get("/readyz"), f"node {id} is ready")

    def leader(self):
        def status():
            return json.loads(self.command("status --output json", check=False, stderr=subprocess.DEVNULL) or "{}")

        return self.box.wait_until(lambda: status().get("leader"), "there is a leader")


def total(metrics, name, **labels):
    """The sum of all series with this name and these labels, in a text of Prometheus metrics."""
    lines = [line for line in metrics.splitlines() if line.startswith(name + "{")]
    return sum(
        float(line.split()[-1]) for line in lines if all(f'{key}="{value}"' in line for key, value in labels.items())
    )


class ApiServer(Http):
    def __init__(self, box, endpoints, *more):
        super().__init__(next(box.ports), ssl.create_default_context(cafile=box.directory / "pki/ca.crt"), box.token)
        self.box = box
        self.name = f"kube-apiserver-{self.port}"
        flags = f"""--etcd-servers={",".join(endpoint.url for endpoint in endpoints)}
            --bind-address=127.0.0.1 --secure-port={self.port} --advertise-address={ADVERTISED}
            --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key --endpoint-reconciler-type=none
            --token-auth-file=tokens --authorization-mode=RBAC --service-cluster-ip-range=10.96.0.0/16
            --service-account-key-file=pki/sa.pub --service-account-signing-key-file=pki/sa.key
            --service-account-issuer=https://kubernetes.default.svc"""
        if endpoints[0].tls:
            flags += f" --etcd-cafile={CA} --etcd-certfile={CERT} --etcd-keyfile={KEY}"
        box.start(self.name, "kube-apiserver", *flags.split(), *more)

    def wait(self):
        self.box.wait_until(
            lambda: self.get("/readyz") and self.get("/api/v1/namespaces/default"), f"{self.name} is ready"
        )
        return self

    def metric(self, name, **labels):
        return total(self.get("/metrics"), name, **labels)

    def kubeconfig(self):
        config = {
            "clusters": [{"name": "local", "cluster": {"server": self.url, "certificate-authority": "pki/ca.crt"}}],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "local", "context": {"cluster": "local", "user": "admin"}}],
            "current-context": "local",
        }
        return self.box.directory / self.box.write(f"kubeconfig-{self.port}", json.dumps(config))


def start_controllers(box, servers):
    """Starts the controller manager and the scheduler, and adds a node without a kubelet for pods to be assigned to."""
    # They exit if they lose their leases, and no kubelet would restart them.
    flags = [
        "--secure-port=0",
        f"--leader-elect-lease-duration={LIMIT + 5}s",
        f"--leader-elect-renew-deadline={LIMIT}s",
    ]
    manager = ["--flex-volume-plugin-dir=flex", "--controllers=*,-node-lifecycle-controller"]
    configs = [f"--kubeconfig={server.kubeconfig()}" for server in servers]
    box.start("kube-controller-manager", "kube-controller-manager", configs[0], *flags, *manager)
    box.start("kube-scheduler", "kube-scheduler", configs[-1], *flags)
    servers[0].call(
        "POST", "/api/v1/nodes", {"metadata": {"name": "imaginary"}, "status": {"capacity": {"pods": "1000"}}}
    )
    servers[0].call("PATCH", "/api/v1/nodes/imaginary", {"spec": {"taints": None}})
