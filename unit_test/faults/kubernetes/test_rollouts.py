"""The commands of docs/howto/kubernetes.md, on a real control plane with a stand-in kubelet."""

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from launch.process import ROOT

from libevrpc.clock import monotonic_s
from unit_test.faults.kubernetes.control_plane import ApiError, require_programs
from unit_test.faults.kubernetes.kubelet import Kubelet, Pod
from unit_test.support.manual import blocks_of

pytestmark = [pytest.mark.live, pytest.mark.slow, pytest.mark.timeout(480)]

GUIDE = (ROOT / "docs/howto/kubernetes.md").read_text()
PODS = "/api/v1/namespaces/demo/pods"


def follow(kubelet: Kubelet, heading: str) -> str:
    """Type the commands of a section of the guide, and return the output of the last one."""
    section = GUIDE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    commands = "".join(each.text for each in blocks_of(section) if each.language == "sh")
    assert commands
    for command in commands.replace("\\\n", "").splitlines():
        match shlex.split(command):  # For these two, the API server would call a real kubelet.
            case "kubectl", "exec", "-n", "demo", name, "--", *words:
                output = kubelet.running(name)[0].container.execute(words)
            case "kubectl", "logs", "-n", "demo", name:
                (output,) = (each.log for each in kubelet.pods.values() if each.name == name)
            case _:
                output = kubelet.api.run(command)
    return output


@pytest.fixture
def kubelet(networks: None, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Kubelet]:
    """Give a cluster of this version of IP, with the centers and servers of the guide."""
    require_programs("etcd", "openssl")
    (tmp_path / "config").symlink_to(ROOT / "config")
    (app := tmp_path / "app").mkdir()
    Path(shutil.copy(Path(__file__).with_name("stock.py"), app)).chmod(0o644)
    app.chmod(0o755)
    with ExitStack() as stack:
        made = Kubelet(stack, tmp_path, request.param)
        stack.callback(lambda: print(made.report()))  # noqa: T201 - shown if the test fails
        assert "LEADING" in follow(made, "Start the centers")
        follow(made, "Start the servers")
        assert json.loads(follow(made, "Call the service")) == {"nut": 7}
        yield made


def start_caller(kubelet: Kubelet) -> Pod:
    """Start a pod like the guide's client, and wait until each server has answered it."""
    spec = kubelet.api.ask("GET", f"{PODS}/shop")["spec"]
    del spec["nodeName"]
    spec["containers"][0]["command"] = ["python", "stock.py"]
    kubelet.api.ask("POST", PODS, {"metadata": {"name": "caller"}, "spec": spec})
    kubelet.wait(lambda: kubelet.running("caller"))
    (caller,) = kubelet.running("caller")
    await_answers(kubelet, caller, kubelet.running("stock"))
    return caller


def await_answers(kubelet: Kubelet, caller: Pod, servers: list[Pod]) -> None:
    """Wait until each of these servers has answered a further call."""
    known = len(caller.log)
    kubelet.wait(lambda: all(f"by {each.address}\n" in caller.log[known:] for each in servers))


def assert_no_call_failed(kubelet: Kubelet, caller: Pod) -> None:
    kubelet.api.ask("DELETE", f"{PODS}/caller")
    kubelet.wait(lambda: not caller.is_running)
    *lines, last = caller.log.splitlines()
    assert not [each for each in lines if each.startswith("failed")]
    assert last == f"made {sum(each.startswith('answered') for each in lines)} calls"


def status_of_centers(kubelet: Kubelet) -> dict:
    target = kubelet.api.ask("GET", "/api/v1/namespaces/demo/configmaps/center")["data"]["target"]
    center = kubelet.running("center-1")[0].container
    return json.loads(center.execute(["libevrpc", "status", "--json", target]))


def assert_is_confined(kubelet: Kubelet) -> None:
    """Check the admission of pods, the budgets, and what a center can see."""
    spec = kubelet.api.ask("GET", f"{PODS}/center-2")["spec"]
    control = {"metadata": {"name": "control"}, "spec": spec}
    kubelet.api.ask("POST", f"{PODS}?dryRun=All", control)
    del spec["securityContext"]["runAsNonRoot"]
    with pytest.raises(ApiError, match="403 .*violates PodSecurity.*restricted.*runAsNonRoot"):
        kubelet.api.ask("POST", f"{PODS}?dryRun=All", control)

    def budgets() -> list[tuple[int, int]]:
        found = kubelet.api.ask("GET", "/apis/policy/v1/poddisruptionbudgets")["items"]
        return [(x["status"]["currentHealthy"], x["status"]["disruptionsAllowed"]) for x in found]

    kubelet.wait(lambda: budgets() == [(3, 1), (3, 1)])
    look = "id -u; grep -rl 'secret key of one center' /etc; cat /etc/libevrpc/center.secret"
    seen = kubelet.running("center-2")[0].container.execute(["sh", "-c", look])
    own_key = (kubelet.folder / "secrets/center-keys/center-2.secret").read_text()
    assert seen == f"999\n/etc/libevrpc/center.secret\n{own_key}"


@pytest.mark.parametrize("kubelet", [4], ids=["ipv4"], indirect=True)
def test_a_rolling_update_of_centers_and_servers_fails_no_call(kubelet: Kubelet) -> None:
    assert_is_confined(kubelet)
    before = status_of_centers(kubelet)
    secrets = kubelet.api.run("kubectl get secrets -n demo center-keys center-tls -o json")
    caller = start_caller(kubelet)
    old = {kind: kubelet.running(kind) for kind in ("center", "stock")}

    follow(kubelet, "Update")

    kubelet.wait(lambda: not any(each.is_running for pods in old.values() for each in pods))
    for kind, lacking in (("center", 1), ("stock", 0)):
        new = kubelet.running(kind)
        assert [each.container.spec["image"].rpartition(":")[2] for each in new] == ["2"] * 3
        assert len({each.address for each in old[kind] + new}) == 6
        for stopped, moment_s in enumerate(sorted(each.stopped_s for each in old[kind]), start=1):
            assert sum(each.ready_s < moment_s for each in new) >= stopped - lacking
    await_answers(kubelet, caller, kubelet.running("stock"))
    assert_no_call_failed(kubelet, caller)
    after = status_of_centers(kubelet)
    assert after["epoch"] > before["epoch"]
    assert len(list(kubelet.folder.glob("data-center-?/*/record"))) == 3  # on persistent volumes
    assert kubelet.api.run("kubectl get secrets -n demo center-keys center-tls -o json") == secrets


@pytest.mark.parametrize("kubelet", [6], ids=["ipv6"], indirect=True)
def test_a_rollout_with_a_wrong_registry_stalls(kubelet: Kubelet) -> None:
    caller = start_caller(kubelet)
    old = kubelet.running("stock")
    wrong = "LIBEVRPC_SERVER_REGISTRY=center://center-1.center.demo.svc.cluster.local:8890"
    kubelet.api.run(f"kubectl set env -n demo deployment/stock {wrong}")
    kubelet.wait(lambda: len(kubelet.running("stock")) > 3)
    (new,) = set(kubelet.running("stock")) - set(old)
    kubelet.wait(lambda: new.readiness not in ("", "starting"))
    assert new.readiness == "not registered"

    # In this time, a ready pod would have ended an old one.
    path = "/apis/apps/v1/namespaces/demo/deployments/stock"
    span_s = kubelet.api.ask("GET", path)["spec"]["minReadySeconds"] + 3.0
    until_s = monotonic_s() + span_s
    kubelet.wait(lambda: monotonic_s() > until_s)
    status = kubelet.api.ask("GET", path)["status"]
    assert [status[f"{each}Replicas"] for each in ("updated", "unavailable")] == [1, 1]
    assert not new.is_ready
    assert re.search("not registered .*:8890", new.log)

    kubelet.api.run("kubectl rollout undo -n demo deployment/stock")
    kubelet.wait(lambda: not new.is_running)
    assert kubelet.running("stock") == old
    await_answers(kubelet, caller, old)
    assert_no_call_failed(kubelet, caller)
