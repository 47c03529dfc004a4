"""A stand-in for the scheduler, the kubelet, the pod network and the DNS of a cluster of one node.

The real controllers decide which pods exist. This module runs them, and reports their readiness.
It restarts no container, since a restart is a fault in these tests.
"""

import http.client
import ipaddress
import threading
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from datetime import UTC, datetime
from pathlib import Path

from launch.process import wait_until
from measure.partitions.network import Host

from libevrpc.clock import monotonic_s, unix_s
from unit_test.faults.kubernetes.container import Container, Json, build_image
from unit_test.faults.kubernetes.control_plane import PATIENT_S, ControlPlane
from unit_test.faults.name_server import NameServer

RANGES = {4: ("192.0.2.0/24", "198.51.100.0/24"), 6: ("2001:db8::/64", "2001:db8:1::/112")}
"""The addresses of pods and of services. They are for examples, and exist only in our network."""
TURN_S = 0.25
DNS_LAG_S = 2.0
"""A name keeps its old address for this long, as if a resolver had cached it."""


class Kubelet:
    """Runs a control plane and all its pods until `stack` is closed.

    Attributes:
        pods: every pod so far, by its uid.
        faults: whatever has gone wrong with them.
    """

    def __init__(self, stack: ExitStack, folder: Path, version: int) -> None:
        self.folder = folder
        self.pods: dict[str, Pod] = {}
        self.faults: list[str] = []
        self.ending = threading.Event()
        self._network = ipaddress.ip_network(RANGES[version][0])
        self._addresses = self._network.hosts()
        self.node = stack.enter_context(closing(Host("node", str(next(self._addresses)))))
        self.node.await_made()
        self.node.run(
            ["ip", "link", "add", "pods", "address", "02:00:00:00:00:01", "type", "bridge"]
        )
        self._give_address(self.node, "pods")
        self._names = stack.enter_context(NameServer(self.node, self.node.address))
        search = "svc.cluster.local cluster.local"
        resolver = f"nameserver {self.node.address}\nsearch {search}\noptions ndots:5\n"
        (folder / "resolv.conf").write_text(resolver)
        (folder / "resolv.conf").chmod(0o644)
        self.api = ControlPlane(stack, self.node, folder, RANGES[version][1])
        self.api.ask("POST", "/api/v1/nodes", {"metadata": {"name": "node"}})
        self.image = build_image(folder)
        self._threads: list[threading.Thread] = []
        stack.callback(self._end)
        self._run_aside(self._follow)

    def running(self, prefix: str) -> list[Pod]:
        """Return the pods whose name begins so, and whose container has started and not ended."""
        pods = list(self.pods.values())
        return [each for each in pods if each.name.startswith(prefix) and each.is_running]

    def wait(self, holds: Callable[[], object]) -> None:
        """Wait for a condition; fail at once after a fault."""
        wait_until(lambda: self.faults or holds(), PATIENT_S)
        assert not self.faults, "\n".join(self.faults)

    def report(self) -> str:
        """Return the faults and the ends of all logs."""
        started = (each.container for each in list(self.pods.values()) if each.container)
        return "\n".join([*(each.process.log_tail() for each in started), *self.faults])

    def connect(self, host: Host) -> None:
        """Attach the namespace of a pod to the node's bridge."""
        host.await_made()
        link = f"pod{host.pid}"
        add = f"link add {link} type veth peer name eth0 netns {host.pid}"
        self.node.run(["ip", "-batch", "-"], f"{add}\nlink set {link} master pods up\n")
        self._give_address(host, "eth0")

    def _give_address(self, host: Host, link: str) -> None:
        at_once = "nodad" if self._network.version == 6 else ""
        add = f"address add {host.address}/{self._network.prefixlen} dev {link} {at_once}"
        host.run(["ip", "-batch", "-"], f"link set lo up\n{add}\nlink set {link} up\n")

    def _run_aside(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception:  # noqa: BLE001 - the test's thread reports it
                self.faults.append(traceback.format_exc())

        self._threads.append(threading.Thread(target=run))
        self._threads[-1].start()

    def _end(self) -> None:
        self.ending.set()
        for thread in self._threads:  # The first one may add others until it has ended.
            thread.join()

    def _follow(self) -> None:
        zones: deque[tuple[float, Json]] = deque()
        while not self.ending.wait(TURN_S):
            for found in self.api.ask("GET", "/api/v1/pods")["items"]:
                uid = found["metadata"]["uid"]
                if uid not in self.pods:
                    self.pods[uid] = Pod(self, found, str(next(self._addresses)))
                    self._run_aside(self.pods[uid].run)
                self.pods[uid].manifest = found
            zones.append((monotonic_s() + DNS_LAG_S, self._zone()))
            while zones and zones[0][0] <= monotonic_s():
                self._names.zone = zones.popleft()[1]

    def _zone(self) -> Json:
        """Return the names that headless services give to their pods."""
        zone = {}
        for found in self.api.ask("GET", "/apis/discovery.k8s.io/v1/endpointslices")["items"]:
            about = found["metadata"]
            domain = f"{about['labels']['kubernetes.io/service-name']}.{about['namespace']}.svc"
            is_headless = "service.kubernetes.io/headless" in about["labels"]
            for each in found["endpoints"] or ():
                if is_headless and "hostname" in each and each["conditions"]["ready"]:
                    zone[f"{each['hostname']}.{domain}.cluster.local"] = each["addresses"]
        return zone


class Pod:
    """One pod, from its creation to its deletion.

    Attributes:
        manifest: as the API server had it last.
        is_ready: by the readiness probe.
        ready_s, stopped_s: when it became ready first, and when it got SIGTERM.
        readiness: the last answer to the readiness probe.
    """

    def __init__(self, kubelet: Kubelet, manifest: Json, address: str) -> None:
        self.manifest, self.address = manifest, address
        self.name = manifest["metadata"]["name"]
        self.container: Container | None = None
        self.is_running = self.is_ready = False
        self.ready_s = self.stopped_s = float("inf")
        self.readiness = ""
        self._kubelet, self._api = kubelet, kubelet.api
        self._namespace = f"/api/v1/namespaces/{manifest['metadata']['namespace']}"
        self._path = f"{self._namespace}/pods/{self.name}"
        self._due_s: dict[str, float] = {}
        self._failures = {"readinessProbe": 0, "livenessProbe": 0}

    @property
    def log(self) -> str:
        """The output of its container so far."""
        return self.container.process.log.read_text()

    def run(self) -> None:
        """Run the pod until it is deleted or has ended. Its processes end with this thread."""
        kubelet = self._kubelet
        binding = {"metadata": {"name": self.name}, "target": {"name": "node"}}
        self._api.ask("POST", f"{self._path}/binding", binding)
        with closing(Host(self.name, self.address)) as host:
            kubelet.connect(host)
            self.container = Container(
                self.manifest, host, kubelet.folder, kubelet.image, self._read
            )
            process = self.container.process.start()
            try:
                self.is_running = True
                self._report("Running")
                self._supervise()
            finally:
                self.is_running = False
                process.kill()
        if "deletionTimestamp" in self.manifest["metadata"]:
            self._api.ask("DELETE", self._path, {"gracePeriodSeconds": 0})

    def _read(self, name: str) -> Json:
        return self._api.ask("GET", f"{self._namespace}/{name}")

    def _supervise(self) -> None:
        process = self.container.process
        while not self._kubelet.ending.wait(TURN_S / 2):
            if grace_s := self.manifest["metadata"].get("deletionGracePeriodSeconds"):
                self.stopped_s = monotonic_s()
                self.container.terminate()
                assert process.wait(grace_s) == 0, f"{self.name} has not stopped gracefully"
                return
            if not process.alive:
                assert self.manifest["spec"]["restartPolicy"] == "Never", f"{self.name} has ended"
                assert process.wait() == 0, f"{self.name} has failed"
                self._report("Succeeded")
                return
            assert self._probe("livenessProbe") is not False, f"{self.name} is not live"
            if (is_ready := self._probe("readinessProbe")) not in (None, self.is_ready):
                self.is_ready = is_ready
                self.ready_s = min(self.ready_s, monotonic_s())
                self._report("Running")

    def _probe(self, kind: str) -> bool | None:
        """Run a probe if it is due; return its verdict, or None if there is no new one."""
        probe = self.container.spec.get(kind)
        if probe is None:
            return True
        due_s = self._due_s.setdefault(kind, monotonic_s() + probe.get("initialDelaySeconds", 0))
        if monotonic_s() < due_s:
            return None
        self._due_s[kind] = monotonic_s() + probe["periodSeconds"]
        ports = {each["name"]: each["containerPort"] for each in self.container.spec["ports"]}
        request, status, text = probe["httpGet"], 0, ""
        connection = http.client.HTTPConnection(
            self.address, ports[request["port"]], timeout=probe["timeoutSeconds"]
        )
        failures = suppress(OSError, http.client.HTTPException)
        with self._kubelet.node.inside(), closing(connection), failures:
            connection.request("GET", request["path"])
            reply = connection.getresponse()
            status, text = reply.status, reply.read().decode()
        if kind == "readinessProbe":
            self.readiness = text
        self._failures[kind] = 0 if 200 <= status < 400 else self._failures[kind] + 1
        if 0 < self._failures[kind] < probe["failureThreshold"]:
            return None
        return not self._failures[kind]

    def _report(self, phase: str) -> None:
        now = datetime.fromtimestamp(unix_s(), UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
        ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
        status = {"phase": phase, "podIP": self.address, "podIPs": [{"ip": self.address}]}
        self._api.ask("PATCH", f"{self._path}/status", {"status": status | {"conditions": [ready]}})
