"""Run the container of a pod as its manifest says, with namespaces and a root folder of its own.

Every image stands for the Python of this test with the project's source, and has the `USER` and
`ENV` of config/deploy/Dockerfile.
"""

import base64
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
from launch.process import ROOT, Process
from measure.partitions.network import Host

Json = dict[str, Any]

DOCKERFILE = (ROOT / "config/deploy/Dockerfile").read_text().replace("\\\n", "")
KNOWN_FIELDS = {
    *("name", "image", "command", "env", "ports", "volumeMounts", "securityContext"),
    *("readinessProbe", "livenessProbe"),
    *("resources", "imagePullPolicy", "terminationMessagePath", "terminationMessagePolicy"),
}
"""Those of the last line are ignored. Any other field fails the test, which cannot cover it."""
SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache")
PRELOADED = "center.__main__, libevrpc.cli.commands.serve, libevrpc.cli.serving, libevrpc.net.tls"


def instruction(name: str) -> str:
    """Return the arguments of the Dockerfile's last instruction of this name."""
    return re.findall(rf"^{name} (.*)$", DOCKERFILE, re.MULTILINE)[-1]


def build_image(folder: Path) -> Json:
    """Compile the modules, which no container could store; return the image's variables."""
    cache = os.environ.get("PYTHONPYCACHEPREFIX") or str(folder / "pycache")
    own = {"PYTHONPYCACHEPREFIX": cache, "PYTHONPATH": str(ROOT)}
    subprocess.run([sys.executable, "-c", f"import {PRELOADED}, libevrpc.client.client"], env=own)
    own["PATH"] = f"{Path(sys.executable).parent}:/usr/bin:/bin"
    return own | dict(each.split("=") for each in instruction("ENV").split())


class Container:
    """The one container of a pod.

    Args:
        pod: as the API server has it.
        host: the pod's network namespace and address.
        folder: of the node. It has the persistent volumes, and the folder `app` of every image.
        image: the variables of the image.
        read: returns an object of the pod's namespace, such as "secrets/x".
    """

    def __init__(
        self, pod: Json, host: Host, folder: Path, image: Json, read: Callable[[str], Json]
    ) -> None:
        self._pod, self._host, self._node_folder, self._read = pod, host, folder, read
        assert "initContainers" not in pod["spec"]
        (self.spec,) = pod["spec"]["containers"]
        assert self.spec.keys() <= KNOWN_FIELDS, self.spec.keys() - KNOWN_FIELDS
        self._security = pod["spec"]["securityContext"] | self.spec["securityContext"]
        self._folder = folder / f"{pod['metadata']['name']}-{pod['metadata']['uid'][:8]}"
        self._folder.mkdir()
        self._image = image
        self._has_pause = pod["spec"].get("shareProcessNamespace", False)
        self._variables: Json = {}
        for each in self.spec["env"]:
            self._variables[each["name"]] = self._value_of(each)
        self._volumes = {each["name"]: self._make_volume(each) for each in pod["spec"]["volumes"]}
        self.process = self._process(list(map(self._expand, self.spec["command"])), "log")

    def execute(self, command: list[str]) -> str:
        """Run a command like `kubectl exec`, and return its output. It must succeed."""
        process = self._process(command, "exec").start()
        assert process.wait(60.0) == 0, process.log_tail()
        output = process.log.read_text()
        process.log.unlink()
        return output

    def terminate(self) -> None:
        """Send SIGTERM to the first process of the container, and to no other."""
        with suppress(psutil.NoSuchProcess):
            first = psutil.Process(self.process.pid).children()  # of `unshare`
            if self._has_pause:
                first = [child for each in first for child in each.children()]
            for each in first:
                each.send_signal(signal.SIGTERM)

    def _expand(self, text: str) -> str:
        """Replace each $(NAME) that the manifest has defined so far, and leave any other."""
        return re.sub(r"\$\((\w+)\)", lambda found: self._variables.get(found[1], found[0]), text)

    def _value_of(self, variable: Json) -> str:
        match variable:
            case {"value": value}:
                return self._expand(value)
            case {"valueFrom": {"configMapKeyRef": {"name": name, "key": key}}}:
                return self._read(f"configmaps/{name}")["data"][key]
            case {"valueFrom": {"fieldRef": {"fieldPath": "status.podIP"}}}:
                return self._host.address
        path = variable["valueFrom"]["fieldRef"]["fieldPath"]
        return self._pod["metadata"]["labels"][re.fullmatch(r"metadata.labels\['(.*)'\]", path)[1]]

    def _make_volume(self, volume: Json) -> Path:
        folder, files, mode = self._folder / volume["name"], {}, 0
        match volume:
            case {"persistentVolumeClaim": {"claimName": name}}:
                folder = self._node_folder / name
            case {"configMap": {"name": name, "defaultMode": mode, **others}} if not others:
                found = self._read(f"configmaps/{name}")["data"]
                files = {key: text.encode() for key, text in found.items()}
            case {"secret": {"secretName": name, "defaultMode": mode, **others}} if not others:
                found = self._read(f"secrets/{name}")["data"]
                files = {key: base64.b64decode(text) for key, text in found.items()}
            case _:
                assert "emptyDir" in volume, volume
        folder.mkdir(exist_ok=True)
        folder.chmod(0o777 if "emptyDir" in volume else 0o755)
        for name, content in files.items():
            (folder / name).write_bytes(content)
            (folder / name).chmod(mode)
        # This follows SetVolumeOwnership in Kubernetes' pkg/volume/volume_linux.go.
        for path in [folder, *folder.rglob("*")] if "fsGroup" in self._security else ():
            os.chown(path, -1, self._security["fsGroup"])
            added = (0o440 if files else 0o660) | (0o2110 if path.is_dir() else 0)
            path.chmod(path.stat().st_mode | added)
        return folder

    def _mounts(self) -> Iterator[tuple[Path, str, bool]]:
        """Yield the source and the target of each mount, and whether it is read-only."""
        python = sys.prefix, sys.base_prefix, self._image["PYTHONPYCACHEPREFIX"]
        shown = {
            *SYSTEM,
            *python,
            *map(os.path.realpath, python),
            ROOT / "libevrpc",
            ROOT / "center",
        }
        for path in map(Path, shown):
            if path.exists():
                yield path, str(path), True
        yield Path("/dev/null"), "/dev/null", False
        yield self._node_folder / "app", "/app", True
        yield self._node_folder / "resolv.conf", "/etc/resolv.conf", True
        for each in self.spec["volumeMounts"]:
            inside = each.get("subPath") or self._expand(each.get("subPathExpr", ""))
            yield self._volumes[each["name"]] / inside, each["mountPath"], "readOnly" in each

    def _user(self) -> list[str]:
        """Return the options with which `setpriv` becomes the container's user."""
        user, _, group = instruction("USER").partition(":")
        user = str(self._security.get("runAsUser", user))
        # The kubelet checks this in verifyRunAsNonRoot, in pkg/kubelet/kuberuntime.
        assert re.fullmatch("[1-9][0-9]*", user), f"runAsNonRoot refuses the user {user}"
        group = self._security.get("runAsGroup", group or 0)
        groups = self._security.get("fsGroup", group)
        return [f"--reuid={user}", f"--regid={group}", f"--groups={groups}", "--no-new-privs"]

    def _process(self, command: list[str], name: str) -> Process:
        root = self._folder / "root"
        steps = [["umask", "022"], ["mkdir", "-p", root / "proc"], ["mount", "--bind", root, root]]
        steps.append(["mount", "-t", "proc", "proc", root / "proc"])
        # Outer folders come first, or a volume at /tmp would hide a clone in that folder.
        for source, target, read_only in sorted(self._mounts(), key=lambda each: each[1]):
            inside = root / target.lstrip("/")
            steps.append(["mkdir", "-p", inside if source.is_dir() else inside.parent])
            steps += [] if source.is_dir() else [["touch", inside]]
            steps.append(["mount", "-o", "bind,ro" if read_only else "bind", source, inside])
        if self._security.get("readOnlyRootFilesystem"):
            steps.append(["mount", "-o", "remount,bind,ro", root])
        variables = (f"{key}={value}" for key, value in (self._image | self._variables).items())
        # A change of the user clears the signal that ends the process together with the test.
        become = "setpriv", *self._user(), "--pdeathsig=KILL"
        start = "env", "-i", "--chdir=/app", *variables, *command
        run = ["unshare", f"--root={root}", *become, *start]
        # The shell stays as process 1 where the pod's pause container would be that.
        steps += [run, ["exit"]] if self._has_pause else [["exec", *run]]
        script = "\n".join(shlex.join(map(str, each)) for each in steps)
        words = ["unshare", "--mount", "--pid", "--kill-child", "sh", "-ec", script]
        log = self._folder / f"{self._folder.name}.{name}"
        return Process(words, log, around=self._host.words, piped=False)
