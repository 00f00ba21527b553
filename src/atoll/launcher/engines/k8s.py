"""The Kubernetes engine: runs each part (the syncer or a site) as a Job, through `kubectl`.

A part also has Secrets, which hold its files, and a Service, through which its pods are found. If
the run has no bucket, the syncer gets a persistent volume for the run's log. All these objects have
the labels `atoll/run` and `atoll/part`, by which the engine finds them again. Their
annotation `atoll/stamp` identifies the part's configuration, so that `atoll up` can tell whether a
running Job is outdated.

This module makes the `kubectl` calls. `k8s_manifests.py` builds the objects, and `k8s_states.py`
works out a part's state from what the cluster reports.

The Jobs are plain ones, which queues such as Kueue expect. They have no `podFailurePolicy`, because
with such a policy the pod of a dead node is never replaced. So if a restart won't help, the pod
exits with 0, and leaves its real exit code in its termination message (`k8s_pod.sh`).
"""

from __future__ import annotations

import base64
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from atoll.common.protocol.addresses import Address
from atoll.launcher.config.ports import LOOPBACK, free_port
from atoll.launcher.config.run_folder import RunFolder
from atoll.launcher.config.sites import SYNCER
from atoll.launcher.engines import USE_BUCKET, Engine, label_of
from atoll.launcher.engines.answers import Leftover, parsing
from atoll.launcher.engines.calls import EngineError, call, last_line
from atoll.launcher.engines.k8s_manifests import (
    CHUNK_BYTES,
    GPU,
    GPU_KIND,
    LOST_S,
    NUM_CHUNKS,
    Manifest,
    Manifests,
    merge_manifests,
)
from atoll.launcher.engines.k8s_states import is_deleted, rank_of, state_of
from atoll.launcher.node.part import PART, SCRIPT, STOP_S, Part, PartState, SshTunnel
from atoll.launcher.node.start_files import files_to_start, script_of
from atoll.launcher.node.state import STATE, NodeState, node_state_in
from atoll.launcher.node.tunnel import Forward

_is_name = re.compile(r"[a-z0-9][a-z0-9.-]*").fullmatch
_reads_objects = parsing("a list of Kubernetes objects")


class Kubernetes(Engine):
    """Runs parts in one namespace of a cluster. `Engine` documents the methods."""

    supported_keys = ("image", "options")

    def __init__(self, on: str, run: str, folder: RunFolder) -> None:
        super().__init__(on, run, folder)
        # A context's name may contain slashes, as on Amazon. Then the namespace has to follow.
        context, slash, namespace = self.target.rpartition("/")
        if not slash:  # k8s://CONTEXT
            context, namespace = self.target, ""
        self.context = context
        """The cluster, as `kubectl` names it; empty for the current one."""
        self._manifests = Manifests(run)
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
        """The objects that `kubectl get WORDS` lists."""
        found = json.loads(self._call("get", *words, "--output=json", "--request-timeout=10s"))
        # A name becomes an argument of `kubectl`, where `--kuberc=FILE` would run a command.
        return [item for item in found["items"] if _is_name(item["metadata"]["name"])]

    def _apply(self, items: Sequence[Manifest], *words: str) -> None:
        # Without --server-side, kubectl would copy each Secret into an annotation.
        self._call("apply", "--server-side", "--force-conflicts", *words, "-f", "-", items=items)

    def render(self, part: Part) -> str:
        script = {SCRIPT: script_of(part)}
        items = [
            *self._manifests.service_and_volume(part),
            self._manifests.of_kind("Secret", part, stringData=script),
            self._manifests.job(part),
        ]
        return "".join(f"---\n{json.dumps(item, indent=2)}\n" for item in items)

    @_reads_objects
    def check(self, parts: Sequence[Part]) -> list[Part]:
        # Only `_get` has a short timeout, so begin with it in case the cluster doesn't answer.
        self._get("jobs", self._manifests.selector(SYNCER))
        for part in parts:
            if not part.table.image:
                raise EngineError(f"{part.name} needs an image with Bash and Atoll: set `image`")
            # Let the cluster validate the Job. It gets another name, as the real Job may exist.
            renaming = {"metadata": {"name": f"{self._manifests.object_name(part.name)}-try"}}
            trial = merge_manifests(self._manifests.job(part), renaming)
            self._apply([trial], "--dry-run=server")
            self._check_capacity(part)
        return list(parts)

    def _check_capacity(self, part: Part) -> None:
        """Raise EngineError if a pod would wait forever for a volume or for GPUs."""
        settings = part.table  # the part's table in the run file
        needs_gpus_now = settings.num_gpus and not settings.autoscales
        needs_volume = part.is_syncer and not part.has_store  # a store: a bucket or shared folder
        needs_default_class = needs_volume and "volume" not in settings.options
        nodes = classes = None  # None skips the check
        with suppress(EngineError):  # many users may only see their own namespace
            if needs_gpus_now:
                nodes = self._get("nodes")
            if needs_default_class:
                classes = self._get("storageclasses")
        if classes is not None and not any(map(_is_default_class, classes)):
            raise EngineError(
                f"the cluster has no default storage class for the run's log: {USE_BUCKET}, or "
                'set [syncer] options.volume.storageClassName = "NAME"'
            )
        if nodes is not None:
            _check_gpus(part, nodes)

    def prepare(self, part: Part, work: bytes | None) -> None:
        items = [
            *self._manifests.service_and_volume(part),
            self._manifests.secret(part, suffix="", files=files_to_start(part, work=None)),
        ]
        if work is not None:  # a Secret holds at most 1 MiB, so each chunk gets its own
            if len(work) > NUM_CHUNKS * CHUNK_BYTES:
                raise EngineError(
                    f"the working folder has over {NUM_CHUNKS} MB when packed, too much for "
                    "Secrets: put large files into the image, and list them in .gitignore"
                )
            for number, offset in enumerate(range(0, len(work), CHUNK_BYTES)):
                chunk = {f"work-{number}": work[offset : offset + CHUNK_BYTES]}
                items.append(self._manifests.secret(part, f".work-{number}", chunk))
            # An earlier upload may have had more chunks, so delete all of them first.
            prefix = self._manifests.object_name(part.name)
            old = [f"{prefix}.work-{number}" for number in range(NUM_CHUNKS)]
            self._call("delete", "secrets", "--ignore-not-found", *old)
        self._apply(items)

    def start(self, part: Part) -> None:
        self._apply([self._manifests.job(part)])

    @_reads_objects
    def fetch_raw_states(self) -> dict[str, PartState]:
        items = self._get("services,jobs,pods", f"--selector=atoll/run={label_of(self.run)}")
        found = {}
        # A part that is only prepared, or was stopped, has a Service but no Job. Services are
        # listed first, so the state from a part's Job overwrites the state from its Service.
        for owner in items:
            if owner["kind"] == "Pod":
                continue
            metadata = owner["metadata"]
            name = metadata["labels"]["atoll/part"]
            stamp = metadata["annotations"]["atoll/stamp"]
            pods = [
                pod
                for pod in items
                if pod["metadata"]["labels"].get("controller-uid") == metadata["uid"]
                and pod["kind"] == "Pod"
            ]
            found[name] = state_of(owner, pods, stamp)._replace(node=self._node_state(pods))
        return found

    def _node_state(self, pods: Sequence[Manifest]) -> NodeState:
        """How the command is doing, from `state.json` in the Job's pod with rank 0.

        It stays unknown if the user may not `kubectl exec`, or the pod is silent for `LOST_S`.
        """
        for pod in pods:
            if pod["status"]["phase"] == "Running" and rank_of(pod) == 0 and not is_deleted(pod):
                read = ["exec", pod["metadata"]["name"], "--", "cat", f"/atoll/part/{STATE}"]
                with suppress(EngineError):
                    return node_state_in(call([*self._kubectl, *read], limit_s=LOST_S).stdout)
        return NodeState()

    @_reads_objects
    def logs(self, name: str, num_lines: int) -> str:
        pods = self._get("pods", self._manifests.selector(name))
        pods.sort(key=lambda pod: pod["metadata"]["creationTimestamp"])
        newest_by_rank = {rank_of(pod): pod["metadata"]["name"] for pod in pods}
        command = [*self._kubectl, "logs", f"--tail={num_lines}"]
        logs = [call([*command, newest_by_rank[rank]]).stdout for rank in sorted(newest_by_rank)]
        return "".join(reversed(logs))  # the first node's log comes last, where the user sees it

    @_reads_objects
    def stop(self, name: str) -> None:
        # The pod of a dead node would never go away, so don't wait for pods that were evicted.
        pods = self._get("pods", self._manifests.selector(name))
        live = [f"pod/{pod['metadata']['name']}" for pod in pods if not is_deleted(pod)]
        self._call("delete", "jobs", self._manifests.selector(name))
        if live:
            wait = ["wait", "--for=delete", f"--timeout={STOP_S + 15}s"]
            call([*self._kubectl, *wait, *live], limit_s=None)

    def remove(self, name: str) -> list[Leftover]:
        # With --force, this also removes the pods of dead nodes, which `stop` didn't wait for.
        self._call("delete", "pods", self._manifests.selector(name), "--force", "--grace-period=0")
        self._call(
            "delete", "secrets,persistentvolumeclaims,services", self._manifests.selector(name)
        )
        return []

    # ------------------------------------------------------------ hosting the syncer

    @_reads_objects
    def fetch_syncer_json(self) -> bytes | None:
        secret = self._manifests.object_name(SYNCER)
        text = self._call("get", "secret", secret, "--ignore-not-found", "--output=json")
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
            return super().route_to_syncer(port, site)  # raises: the Service is cluster-internal
        namespace = self._call("config", "view", "--minify", "--output=jsonpath={..namespace}")
        return Address(f"{self._manifests.object_name(SYNCER)}.{namespace or 'default'}.svc", port)

    @contextmanager
    def connect_to_syncer(self, port: int) -> Iterator[Address]:
        local_port = free_port(port)  # the syncer's own port number, if that is free here
        forward = [
            "port-forward",
            f"service/{self._manifests.object_name(SYNCER)}",
            f"{local_port}:{port}",
        ]
        with Forward([[*self._kubectl, *forward]]):
            yield Address(LOOPBACK, local_port)


def _check_gpus(part: Part, nodes: Sequence[Manifest]) -> None:
    """Raise EngineError if the cluster's nodes could never fit all of the part's pods.

    The part has `settings.nodes` pods, each with `settings.num_gpus` GPUs. Pods may share a node:
    one with 8 GPUs fits two pods that need 3 each.
    """
    settings = part.table
    gpu_kinds = [node["metadata"]["labels"].get(GPU_KIND, "") for node in nodes]
    gpu_counts = [int(node["status"]["allocatable"].get(GPU, 0)) for node in nodes]
    num_fitting_pods = sum(
        count // settings.num_gpus
        for kind, count in zip(gpu_kinds, gpu_counts, strict=True)
        if settings.gpu_kind in ("", kind)
    )
    if num_fitting_pods < settings.nodes:
        offered = {f"{kind}:{n}".lstrip(":") for kind, n in zip(gpu_kinds, gpu_counts, strict=True)}
        raise EngineError(
            f"{part.name} needs {settings.nodes} x gpus = {settings.gpus}, but the nodes have "
            f"{', '.join(sorted(offered))}: ask for less, or set autoscales = true"
        )


def _is_default_class(storage: Manifest) -> bool:
    annotations = storage["metadata"].get("annotations", {})
    return bool(annotations.get("storageclass.kubernetes.io/is-default-class") == "true")
