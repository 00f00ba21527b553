"""Parts as Kubernetes Jobs, through `kubectl`. A part also has Secrets and a headless Service, and
the syncer a volume for the run's log.

The Jobs are plain ones, which queues such as Kueue expect. They have no `podFailurePolicy`, because
with one the pod of a dead node is never replaced. A pod that a restart won't help therefore exits
with 0, and leaves its real code in its termination message.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from atoll.common.protocol.addresses import Address
from atoll.launcher import scripts
from atoll.launcher.config.run_folder import LOOPBACK, RunFolder, free_port
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import USE_BUCKET, Engine, label_of
from atoll.launcher.engines.answers import Leftover
from atoll.launcher.engines.calls import EngineError, call, last_line
from atoll.launcher.node.part import PART, SCRIPT, STOP_S, Part, PartState, SshTunnel
from atoll.launcher.node.state import STATE, NodeState, node_state_in
from atoll.launcher.node.tunnel import Forward

Manifest = dict[str, Any]
GPU, GPU_KIND = "nvidia.com/gpu", "nvidia.com/gpu.product"
CHUNK_BYTES, NUM_CHUNKS = 1_000_000, 8
"""The working folder travels in Secrets, which hold 1 MiB each."""
LOST_S = 10
"""How long a pod stays on a node that doesn't answer. The default is five minutes."""
HOPELESS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
NO_POD = "its Job has no pod: `kubectl describe job` says why"


class Kubernetes(Engine):
    """See `Engine`."""

    supported_keys = ("image", "options")

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        # A context's name may contain slashes, as on Amazon. Then the namespace has to follow.
        context, slash, namespace = self.target.rpartition("/")
        self.context, namespace = (context, namespace) if slash else (namespace, "")
        self._kubectl = ["kubectl"]
        if self.context:
            self._kubectl.append(f"--context={self.context}")
        if namespace:
            self._kubectl.append(f"--namespace={namespace}")

    def _call(self, *words: str, items: Sequence[Manifest] = ()) -> str:
        listed = json.dumps({"apiVersion": "v1", "kind": "List", "items": items}).encode()
        done = call([*self._kubectl, *words], listed if items else b"")
        if done.returncode:
            raise EngineError(
                f"`kubectl {words[0]}` failed ({last_line(done.stderr)}): check the context, the "
                "namespace, and your rights there"
            )
        return done.stdout

    def _get(self, *words: str) -> list[Manifest]:
        found = json.loads(self._call("get", *words, "--output=json", "--request-timeout=10s"))
        return list(found["items"])

    def _apply(self, items: Sequence[Manifest], *words: str) -> None:
        # Without --server-side, kubectl would copy each Secret into an annotation.
        self._call("apply", "--server-side", "--force-conflicts", *words, "-f", "-", items=items)

    # ------------------------------------------------------------ manifests

    def _name(self, name: str) -> str:
        return label_of(f"atoll-{self.run}-{name}", 48)

    def _labels(self, name: str) -> dict[str, str]:
        return {"atoll/run": label_of(self.run), "atoll/part": name}

    def _selector(self, name: str) -> str:
        return "--selector=" + ",".join(
            f"{key}={value}" for key, value in self._labels(name).items()
        )

    def _object(self, kind: str, part: Part, suffix: str = "", **rest: object) -> Manifest:
        about = {"name": self._name(part.name) + suffix, "labels": self._labels(part.name)}
        metadata = about | {"annotations": {"atoll/stamp": part.stamp if part.run_id else ""}}
        api = "batch/v1" if kind == "Job" else "v1"
        return {"apiVersion": api, "kind": kind, "metadata": metadata, **rest}

    def _secret(self, part: Part, suffix: str, files: Mapping[str, bytes]) -> Manifest:
        data = {name: base64.b64encode(body).decode() for name, body in files.items()}
        return self._object("Secret", part, suffix, data=data)

    def _lasting(self, part: Part) -> list[Manifest]:
        """The Service, and the volume if there is one. They outlive the Job."""
        service: Manifest = {"selector": self._labels(part.name)}
        if not part.is_syncer or part.has_store:
            service |= {"clusterIP": "None", "publishNotReadyAddresses": True}
            return [self._object("Service", part, spec=service)]
        size = {"requests": {"storage": f"{part.table.disk_gb}Gi"}}
        claim = {"accessModes": ["ReadWriteOnce"], "resources": size}
        claim = _merged(claim, part.table.options.get("volume", {}))
        return [
            self._object("Service", part, spec=service | {"ports": [{"port": part.port}]}),
            self._object("PersistentVolumeClaim", part, spec=claim),
        ]

    def _job(self, part: Part) -> Manifest:
        table, name = part.table, self._name(part.name)
        options = {key: value for key, value in table.options.items() if key != "volume"}
        first_node = {"name": "MASTER_ADDR", "value": f"{name}-0.{name}"}
        container = {
            "name": "atoll",
            "image": table.image,
            "command": ["bash", "-c", scripts.program("k8s_pod.sh")],
            "env": [first_node] if table.nodes > 1 else [],
            "resources": {"limits": {GPU: table.num_gpus}} if table.num_gpus else {},
            "volumeMounts": [
                {"name": "atoll", "mountPath": "/atoll"},
                {"name": "atoll-files", "mountPath": "/atoll-files"},
                {"name": "atoll-memory", "mountPath": "/dev/shm"},  # torch needs more than 64 MB
            ],
        }
        chunks = [{"name": f"{name}-{number}", "optional": True} for number in range(NUM_CHUNKS)]
        has_volume = part.is_syncer and not part.has_store
        disk = {"persistentVolumeClaim": {"claimName": name}} if has_volume else {"emptyDir": {}}
        lost = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": LOST_S}
        pod = {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": STOP_S,
            "automountServiceAccountToken": False,
            "subdomain": name,
            "securityContext": {"fsGroup": 1000} if has_volume else {},  # for a user who isn't root
            "nodeSelector": {GPU_KIND: table.gpu_kind} if table.gpu_kind else {},
            "tolerations": [
                {"key": f"node.kubernetes.io/{why}", **lost} for why in ("not-ready", "unreachable")
            ],
            "containers": [_merged(container, options.pop("container", {}))],
            "volumes": [
                {"name": "atoll", **disk},
                {"name": "atoll-memory", "emptyDir": {"medium": "Memory"}},
                {
                    "name": "atoll-files",
                    "projected": {
                        "sources": [{"secret": secret} for secret in ({"name": name}, *chunks)]
                    },
                },
            ],
        }
        labels = options.pop("labels", {}) | self._labels(part.name)
        spec = {
            "backoffLimit": 1_000_000,  # every eviction counts as a failure
            "completionMode": "Indexed",
            "completions": table.nodes,
            "parallelism": table.nodes,
            "template": {"metadata": {"labels": labels}, "spec": _merged(pod, options)},
        }
        job = self._object("Job", part, spec=spec)
        job["metadata"]["labels"] = labels
        return job

    def render(self, part: Part) -> str:
        script = {SCRIPT: part.to_files(None)[SCRIPT].decode()}
        items = [
            *self._lasting(part),
            self._object("Secret", part, stringData=script),
            self._job(part),
        ]
        return "".join(f"---\n{json.dumps(item, indent=2)}\n" for item in items)

    # ------------------------------------------------------------ calls

    def check(self, parts: Sequence[Part]) -> list[Part]:
        self._get("jobs", self._selector(SYNCER))  # fails sooner if the cluster doesn't answer
        for part in parts:
            if not part.table.image:
                raise EngineError(f"{part.name} needs an image with Bash and Atoll: set `image`")
            trial = _merged(self._job(part), {"metadata": {"name": f"{self._name(part.name)}-try"}})
            self._apply([trial], "--dry-run=server")
            self._check_room(part)
        return list(parts)

    def _check_room(self, part: Part) -> None:
        table = part.table
        nodes = classes = None
        with suppress(EngineError):  # many users may only see their own namespace
            nodes = self._get("nodes") if table.num_gpus and not table.autoscales else None
            needs_class = part.is_syncer and not (part.has_store or "volume" in table.options)
            classes = self._get("storageclasses") if needs_class else None
        if classes is not None and not any(map(_is_default_class, classes)):
            raise EngineError(
                f"the cluster has no default storage class for the run's log: {USE_BUCKET}, or "
                'set [syncer] options.volume.storageClassName = "NAME"'
            )
        if nodes is not None:
            kinds = [node["metadata"]["labels"].get(GPU_KIND, "") for node in nodes]
            counts = [int(node["status"]["allocatable"].get(GPU, 0)) for node in nodes]
            num_fitting = sum(
                count // table.num_gpus
                for kind, count in zip(kinds, counts, strict=True)
                if table.gpu_kind in ("", kind)
            )
            if num_fitting < table.nodes:
                there = {f"{kind}:{n}".lstrip(":") for kind, n in zip(kinds, counts, strict=True)}
                raise EngineError(
                    f"{part.name} needs {table.nodes} x gpus = {table.gpus}, but the nodes have "
                    f"{', '.join(sorted(there))}: ask for less, or set autoscales = true"
                )

    def prepare(self, part: Part, work: bytes | None) -> None:
        items = [*self._lasting(part), self._secret(part, "", part.to_files(None))]
        if work is not None:
            if len(work) > NUM_CHUNKS * CHUNK_BYTES:
                raise EngineError(
                    f"the working folder has over {NUM_CHUNKS} MB when packed, too much for "
                    "Secrets: put large files into the image, and list them in .gitignore"
                )
            for number, at in enumerate(range(0, len(work), CHUNK_BYTES)):
                chunk = {f"work-{number}": work[at : at + CHUNK_BYTES]}
                items.append(self._secret(part, f"-{number}", chunk))
            old = [f"{self._name(part.name)}-{number}" for number in range(NUM_CHUNKS)]
            self._call("delete", "secrets", "--ignore-not-found", *old)
        self._apply(items)

    def start(self, part: Part) -> None:
        self._apply([self._job(part)])

    def unchecked_states(self) -> dict[str, PartState]:
        items = self._get("services,jobs,pods", f"--selector=atoll/run={label_of(self.run)}")
        found = {}
        for owner in items:  # Services come first, so a part's Job replaces its Service
            if owner["kind"] == "Pod":
                continue
            about = owner["metadata"]
            name, stamp = about["labels"]["atoll/part"], about["annotations"]["atoll/stamp"]
            pods = [
                pod
                for pod in items
                if pod["metadata"]["labels"].get("controller-uid") == about["uid"]
                and pod["kind"] == "Pod"
            ]
            found[name] = _state_of(owner, pods, stamp)._replace(node=self._node_state(pods))
        return found

    def _node_state(self, pods: Sequence[Manifest]) -> NodeState:
        """The state of a Job's first node. Without the right to `exec`, it stays unknown."""
        for pod in pods:
            if pod["status"]["phase"] == "Running" and _rank_of(pod) == 0 and not _is_deleted(pod):
                read = ["exec", pod["metadata"]["name"], "--", "cat", f"/atoll/part/{STATE}"]
                with suppress(EngineError):
                    return node_state_in(call([*self._kubectl, *read], limit_s=LOST_S).stdout)
        return NodeState()

    def logs(self, name: str, num_lines: int) -> str:
        pods = self._get("pods", self._selector(name))
        pods.sort(key=lambda pod: pod["metadata"]["creationTimestamp"])
        newest = {_rank_of(pod): pod["metadata"]["name"] for pod in pods}
        calls = ([*self._kubectl, "logs", f"--tail={num_lines}", newest[n]] for n in sorted(newest))
        logs = [call(command).stdout for command in calls]
        return "".join(reversed(logs))  # the first node's last

    def stop(self, name: str) -> None:
        # The pod of a dead node would never go away, so don't wait for pods that were evicted.
        pods = self._get("pods", self._selector(name))
        live = [f"pod/{pod['metadata']['name']}" for pod in pods if not _is_deleted(pod)]
        self._call("delete", "jobs", self._selector(name))
        if live:
            wait = ["wait", "--for=delete", f"--timeout={STOP_S + 15}s"]
            call([*self._kubectl, *wait, *live], limit_s=None)

    def remove(self, name: str) -> list[Leftover]:
        self._call("delete", "pods", self._selector(name), "--force", "--grace-period=0")
        self._call("delete", "secrets,persistentvolumeclaims,services", self._selector(name))
        return []

    # ------------------------------------------------------------ hosting the syncer

    def unchecked_syncer(self) -> bytes | None:
        text = self._call(
            "get", "secret", self._name(SYNCER), "--ignore-not-found", "--output=json"
        )
        return base64.b64decode(json.loads(text)["data"][PART]) if text else None

    def syncer_options(self, of_site: dict[str, object]) -> dict[str, object]:
        """Such as volumes and pull secrets, but not the GPUs."""
        container = of_site.get("container")
        if not isinstance(container, dict):
            return of_site
        return of_site | {"container": {k: v for k, v in container.items() if k != "resources"}}

    def route_to_syncer(self, port: int, site: Engine) -> Address | SshTunnel:
        if not isinstance(site, Kubernetes) or site.context != self.context:
            return super().route_to_syncer(port, site)
        namespace = self._call("config", "view", "--minify", "--output=jsonpath={..namespace}")
        return Address(f"{self._name(SYNCER)}.{namespace or 'default'}.svc", port)

    @contextmanager
    def reach(self, port: int) -> Iterator[Address]:
        local = free_port(port)
        forward = ["port-forward", f"service/{self._name(SYNCER)}", f"{local}:{port}"]
        with Forward([[*self._kubectl, *forward]]):
            yield Address(LOOPBACK, local)


def _state_of(owner: Manifest, pods: Sequence[Manifest], stamp: str) -> PartState:
    """The state of a part, from its Job and that Job's pods."""
    if owner["kind"] != "Job":
        return PartState("stopped", stamp)
    pods = [pod for pod in pods if not _is_deleted(pod)]
    states = [
        container["state"]
        for pod in pods
        for container in pod["status"].get("containerStatuses", [])
    ]
    if any(state.get("terminated", {}).get("message", "").strip() == "2" for state in states):
        return PartState("failed", stamp)
    for waiting in (state.get("waiting", {}) for state in states):
        if waiting.get("reason") in HOPELESS:
            return PartState("failed", stamp, f"{waiting.get('message')}: correct its `image`")
    if owner["status"].get("succeeded", 0) >= owner["spec"]["completions"]:
        return PartState("over", stamp)
    for pod in pods:
        for condition in pod["status"].get("conditions", []):
            why = condition.get("message", "")
            if condition.get("reason") == "Unschedulable" and "PersistentVolumeClaim" not in why:
                return PartState("waiting", stamp, f"for a node ({why})")
    if any(pod["status"]["phase"] in ("Pending", "Running") for pod in pods):
        return PartState("running", stamp)
    if owner["spec"].get("suspend"):
        return PartState("waiting", stamp, "in a queue")
    if owner["status"].get("failed"):
        # The pause doubles with each eviction. Without a stamp, `atoll up` replaces the Job.
        return PartState("waiting", "", "for Kubernetes to replace its pod")
    return PartState("running", stamp, NO_POD)


def _is_deleted(pod: Manifest) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def _rank_of(pod: Manifest) -> int:
    return int(pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"])


def _is_default_class(storage: Manifest) -> bool:
    notes = storage["metadata"].get("annotations", {})
    return bool(notes.get("storageclass.kubernetes.io/is-default-class") == "true")


def _merged(ours: Any, theirs: Any) -> Any:
    """Our manifest with the user's additions. Tables are merged, and lists are joined."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return ours | {key: _merged(ours.get(key), value) for key, value in theirs.items()}
    return ours + theirs if isinstance(ours, list) and isinstance(theirs, list) else theirs
