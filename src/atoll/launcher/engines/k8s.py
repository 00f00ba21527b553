"""The Kubernetes engine: runs each part (the syncer or a site) as a Job, through `kubectl`.

A part also has Secrets, which hold its files, and a Service, through which its pods are found. If
the run has no bucket, the syncer gets a persistent volume for the run's log. All these objects have
the labels `atoll/run` and `atoll/part`, by which the engine finds them again.

The Jobs are plain ones, which queues such as Kueue expect. They have no `podFailurePolicy`, because
with such a policy the pod of a dead node is never replaced. So if a restart won't help, the pod
exits with 0, and leaves its real exit code in its termination message (`k8s_pod.sh`).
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
"""The packed working folder is split over several Secrets, which hold 1 MiB each."""
LOST_S = 10
"""How long a pod stays on a node that doesn't answer. Kubernetes' default is five minutes."""
IMAGE_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
NOT_POD_OPTIONS = ("volume", "container", "labels")
"""These keys of a part's `options` go into other manifests. All others go into the pod's spec."""
NO_POD = "its Job has no pod: `kubectl describe job` says why"


class Kubernetes(Engine):
    """Runs parts in one namespace of a cluster. `Engine` documents the methods."""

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
        """Run `kubectl`, with the manifests in `items` as its input, and return its output."""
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
        """A manifest with the part's name, labels and stamp. `rest` are its other fields."""
        about = {"name": self._name(part.name) + suffix, "labels": self._labels(part.name)}
        metadata = about | {"annotations": {"atoll/stamp": part.stamp if part.run_id else ""}}
        api = "batch/v1" if kind == "Job" else "v1"
        return {"apiVersion": api, "kind": kind, "metadata": metadata, **rest}

    def _secret(self, part: Part, suffix: str, files: Mapping[str, bytes]) -> Manifest:
        data = {name: base64.b64encode(body).decode() for name, body in files.items()}
        return self._object("Secret", part, suffix, data=data)

    def _service_and_volume(self, part: Part) -> list[Manifest]:
        """The part's Service, and its volume claim if it needs one. They outlive the Job."""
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
        """The manifest of the part's Job, which has one pod for each node."""
        labels = part.table.options.get("labels", {}) | self._labels(part.name)
        spec = {
            "backoffLimit": 1_000_000,  # every eviction counts as a failure
            "completionMode": "Indexed",
            "completions": part.table.nodes,
            "parallelism": part.table.nodes,
            "template": {"metadata": {"labels": labels}, "spec": self._pod(part)},
        }
        job = self._object("Job", part, spec=spec)
        job["metadata"]["labels"] = labels
        return job

    def _pod(self, part: Part) -> Manifest:
        """The spec of the part's pods, with the user's `options` merged in."""
        table, name = part.table, self._name(part.name)
        chunks = [{"name": f"{name}-{number}", "optional": True} for number in range(NUM_CHUNKS)]
        secrets = [{"secret": secret} for secret in ({"name": name}, *chunks)]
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
            "containers": [_merged(self._container(part), table.options.get("container", {}))],
            "volumes": [
                {"name": "atoll", **disk},
                {"name": "atoll-memory", "emptyDir": {"medium": "Memory"}},
                {"name": "atoll-files", "projected": {"sources": secrets}},
            ],
        }
        options = {key: value for key, value in table.options.items() if key not in NOT_POD_OPTIONS}
        merged: Manifest = _merged(pod, options)
        return merged

    def _container(self, part: Part) -> Manifest:
        table, name = part.table, self._name(part.name)
        first_node = {"name": "MASTER_ADDR", "value": f"{name}-0.{name}"}
        return {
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

    def render(self, part: Part) -> str:
        script = {SCRIPT: part.to_files(None)[SCRIPT].decode()}
        items = [
            *self._service_and_volume(part),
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
            self._check_capacity(part)
        return list(parts)

    def _check_capacity(self, part: Part) -> None:
        """Raise EngineError if a pod would wait forever for a volume or for GPUs."""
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
            _check_gpus(part, nodes)

    def prepare(self, part: Part, work: bytes | None) -> None:
        items = [*self._service_and_volume(part), self._secret(part, "", part.to_files(None))]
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

    def fetch_raw_states(self) -> dict[str, PartState]:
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
        """The state of a Job's first node. It stays unknown if the user may not `kubectl exec`."""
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
        return "".join(reversed(logs))  # the first node's log comes last, where the user sees it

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

    def fetch_syncer_json(self) -> bytes | None:
        text = self._call(
            "get", "secret", self._name(SYNCER), "--ignore-not-found", "--output=json"
        )
        return base64.b64decode(json.loads(text)["data"][PART]) if text else None

    def syncer_options(self, site_options: dict[str, object]) -> dict[str, object]:
        """The site's options, such as volumes and pull secrets, but not its `resources`."""
        container = site_options.get("container")
        if not isinstance(container, dict):
            return site_options
        return site_options | {
            "container": {k: v for k, v in container.items() if k != "resources"}
        }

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


def _check_gpus(part: Part, nodes: Sequence[Manifest]) -> None:
    """Raise EngineError if the cluster's nodes could never fit all of the part's pods."""
    table = part.table
    kinds = [node["metadata"]["labels"].get(GPU_KIND, "") for node in nodes]
    counts = [int(node["status"]["allocatable"].get(GPU, 0)) for node in nodes]
    num_fitting = sum(
        count // table.num_gpus
        for kind, count in zip(kinds, counts, strict=True)
        if table.gpu_kind in ("", kind)
    )
    if num_fitting < table.nodes:
        offered = {f"{kind}:{n}".lstrip(":") for kind, n in zip(kinds, counts, strict=True)}
        raise EngineError(
            f"{part.name} needs {table.nodes} x gpus = {table.gpus}, but the nodes have "
            f"{', '.join(sorted(offered))}: ask for less, or set autoscales = true"
        )


def _state_of(owner: Manifest, pods: Sequence[Manifest], stamp: str) -> PartState:
    """The state of a part. `owner` is its Job, or its Service if it has no Job."""
    if owner["kind"] != "Job":
        return PartState("stopped", stamp)
    pods = [pod for pod in pods if not _is_deleted(pod)]
    states = [
        container["state"]
        for pod in pods
        for container in pod["status"].get("containerStatuses", [])
    ]
    exit_codes = [state.get("terminated", {}).get("message", "").strip() for state in states]
    if "2" in exit_codes:  # from `k8s_pod.sh`: a restart won't help
        return PartState("failed", stamp)
    for waiting in (state.get("waiting", {}) for state in states):
        if waiting.get("reason") in IMAGE_ERRORS:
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
        # Kubernetes doubles its pause with each eviction. The empty stamp makes `atoll up` treat
        # the Job as outdated and replace it, which is faster.
        return PartState("waiting", "", "for Kubernetes to replace its pod")
    return PartState("running", stamp, NO_POD)


def _is_deleted(pod: Manifest) -> bool:
    return "deletionTimestamp" in pod["metadata"]


def _rank_of(pod: Manifest) -> int:
    return int(pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"])


def _is_default_class(storage: Manifest) -> bool:
    annotations = storage["metadata"].get("annotations", {})
    return bool(annotations.get("storageclass.kubernetes.io/is-default-class") == "true")


def _merged(ours: Any, theirs: Any) -> Any:
    """Our manifest with the user's additions. Dicts are merged, and lists are concatenated."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return ours | {key: _merged(ours.get(key), value) for key, value in theirs.items()}
    return ours + theirs if isinstance(ours, list) and isinstance(theirs, list) else theirs
