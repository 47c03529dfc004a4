"""Where the real scheduler puts the centers."""

import json
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from launch.process import wait_until
from measure.partitions.network import Host

from unit_test.faults.kubernetes.control_plane import (
    DEPLOY,
    PATIENT_S,
    ControlPlane,
    require_programs,
)

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.timeout(480)]

PODS = "/api/v1/namespaces/default/pods"


def test_the_centers_get_a_node_each_in_a_cluster_without_zones(networks, tmp_path: Path) -> None:
    require_programs("etcd", "openssl")
    values = {"image": "libevrpc:1", "publicKeys": [each * 64 for each in "abc"]}
    (tmp_path / "values.json").write_text(json.dumps(values))
    with ExitStack() as stack:
        host = stack.enter_context(closing(Host("node", "192.0.2.1")))
        host.await_made()
        host.run(["ip", "link", "set", "lo", "up"])
        api = ControlPlane(stack, host, tmp_path, "198.51.100.0/24")
        # The large node stays the least loaded one, which the scheduler prefers.
        for name, cores in {"large": 16, "small-1": 2, "small-2": 2}.items():
            room = {"cpu": str(cores), "memory": f"{2 * cores}Gi", "pods": "110"}
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            api.ask("POST", "/api/v1/nodes", {"metadata": metadata, "status": {"capacity": room}})
            api.ask("PATCH", f"/api/v1/nodes/{name}", {"spec": {"taints": None}})
        api.start_scheduler()
        api.run(f"helm install center {DEPLOY}/chart -f values.json")
        # The centers' own pods wait for volumes, which nothing provides here. These need none.
        path = "/apis/apps/v1/namespaces/default/statefulsets/center"
        pod = api.ask("GET", path)["spec"]["template"]
        pod["spec"]["volumes"].append({"name": "data", "emptyDir": {}})
        wait_until(lambda: api.ask("GET", PODS)["items"], PATIENT_S)  # The account exists now.
        for number in range(3):
            pod["metadata"]["name"] = f"copy-{number}"
            api.ask("POST", PODS, pod)

        def nodes() -> list[str]:
            found = (each["spec"].get("nodeName") for each in api.ask("GET", PODS)["items"])
            return sorted(filter(None, found))

        wait_until(lambda: len(nodes()) == 3, PATIENT_S)
        assert nodes() == ["large", "small-1", "small-2"]
