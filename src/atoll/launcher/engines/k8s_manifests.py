"""Builds the Kubernetes objects for a run's *parts* (the syncer and each site), for `k8s.py`.

    object                   what it is for
    Job                      runs one pod for each of the part's nodes
    Secret NAME              the part's `start.sh`, its description and its keys
    Secrets NAME-0, ...      the user's packed working folder, in chunks
    Service                  a DNS name at which the part's pods are found
    PersistentVolumeClaim    only for a syncer that keeps the run's log on its own disk

The manifests are plain dictionaries, and nothing here talks to a cluster. `part.table` has the
part's settings from the run file, and the user's `options` in there are merged into the manifests.
`part.has_store` says that the run's log is in a bucket or a shared folder.
"""

from __future__ import annotations

import base64
from collections.abc import Mapping
from typing import Any

from atoll.launcher import scripts
from atoll.launcher.engines import label_of
from atoll.launcher.node.part import STOP_S, Part

Manifest = dict[str, Any]
GPU, GPU_KIND = "nvidia.com/gpu", "nvidia.com/gpu.product"
CHUNK_BYTES, NUM_CHUNKS = 1_000_000, 8
"""The packed working folder is split over several Secrets, which hold 1 MiB each."""
LOST_S = 10
"""How long a pod stays on a node that doesn't answer. Kubernetes' default is five minutes."""
NOT_POD_OPTIONS = ("volume", "container", "labels")
"""These keys of a part's `options` go into other manifests. All others go into the pod's spec."""


class Manifests:
    """Builds the names, labels and manifests for the run with the name `run`."""

    def __init__(self, run: str) -> None:
        self.run = run

    def object_name(self, name: str) -> str:
        """The name of a part's objects. It is short enough for Kubernetes to add its suffixes."""
        return label_of(f"atoll-{self.run}-{name}", 48)

    def _labels(self, name: str) -> dict[str, str]:
        return {"atoll/run": label_of(self.run), "atoll/part": name}

    def selector(self, name: str) -> str:
        """The `kubectl` option that selects all objects of a part."""
        return "--selector=" + ",".join(
            f"{key}={value}" for key, value in self._labels(name).items()
        )

    def of_kind(self, kind: str, part: Part, suffix: str = "", **rest: object) -> Manifest:
        """A manifest with the part's name, labels and stamp. `rest` are its other fields.

        The stamp identifies the run and the part's configuration. It is empty while the run has no
        ID yet, as in `atoll up --print`.
        """
        identity = {"name": self.object_name(part.name) + suffix, "labels": self._labels(part.name)}
        metadata = identity | {"annotations": {"atoll/stamp": part.stamp if part.run_id else ""}}
        api = "batch/v1" if kind == "Job" else "v1"
        return {"apiVersion": api, "kind": kind, "metadata": metadata, **rest}

    def secret(self, part: Part, suffix: str, files: Mapping[str, bytes]) -> Manifest:
        """A Secret that holds these files. `suffix` is appended to its name."""
        data = {name: base64.b64encode(body).decode() for name, body in files.items()}
        return self.of_kind("Secret", part, suffix, data=data)

    def service_and_volume(self, part: Part) -> list[Manifest]:
        """The part's Service, and its volume claim if it needs one. They outlive the Job."""
        service: Manifest = {"selector": self._labels(part.name)}
        if not _needs_volume(part):  # a headless Service, with which a site's pods find each other
            service |= {"clusterIP": "None", "publishNotReadyAddresses": True}
            return [self.of_kind("Service", part, spec=service)]
        size = {"requests": {"storage": f"{part.table.disk_gb}Gi"}}
        claim = {"accessModes": ["ReadWriteOnce"], "resources": size}
        claim = merge_manifests(claim, part.table.options.get("volume", {}))
        return [
            self.of_kind("Service", part, spec=service | {"ports": [{"port": part.port}]}),
            self.of_kind("PersistentVolumeClaim", part, spec=claim),
        ]

    def job(self, part: Part) -> Manifest:
        """The manifest of the part's Job, which has one pod for each node."""
        labels = part.table.options.get("labels", {}) | self._labels(part.name)
        spec = {
            "backoffLimit": 1_000_000,  # every eviction counts as a failure
            "completionMode": "Indexed",
            "completions": part.table.nodes,
            "parallelism": part.table.nodes,
            "template": {"metadata": {"labels": labels}, "spec": self._pod(part)},
        }
        job = self.of_kind("Job", part, spec=spec)
        job["metadata"]["labels"] = labels
        return job

    def _pod(self, part: Part) -> Manifest:
        """The spec of the part's pods, with the user's `options` merged in."""
        settings = part.table
        name = self.object_name(part.name)
        # No part's name has a dot. NAME-2 could be another site.
        chunks = [{"name": f"{name}.work-{n}", "optional": True} for n in range(NUM_CHUNKS)]
        secrets = [{"secret": secret} for secret in ({"name": name}, *chunks)]
        has_volume = _needs_volume(part)
        disk = {"persistentVolumeClaim": {"claimName": name}} if has_volume else {"emptyDir": {}}
        toleration = {"operator": "Exists", "effect": "NoExecute", "tolerationSeconds": LOST_S}
        pod = {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": STOP_S,
            "automountServiceAccountToken": False,
            "subdomain": name,
            "securityContext": {"fsGroup": 1000} if has_volume else {},  # for a user who isn't root
            "nodeSelector": {GPU_KIND: settings.gpu_kind} if settings.gpu_kind else {},
            "tolerations": [
                {"key": f"node.kubernetes.io/{why}", **toleration}
                for why in ("not-ready", "unreachable")
            ],
            "containers": [
                merge_manifests(self._container(part), settings.options.get("container", {}))
            ],
            "volumes": [
                {"name": "atoll", **disk},
                {"name": "atoll-memory", "emptyDir": {"medium": "Memory"}},
                {"name": "atoll-files", "projected": {"sources": secrets}},
            ],
        }
        options = {
            key: value for key, value in settings.options.items() if key not in NOT_POD_OPTIONS
        }
        merged: Manifest = merge_manifests(pod, options)
        return merged

    def _container(self, part: Part) -> Manifest:
        """The pod's only container, in which `k8s_pod.sh` starts the part."""
        settings = part.table
        name = self.object_name(part.name)
        first_node = {"name": "MASTER_ADDR", "value": f"{name}-0.{name}"}
        return {
            "name": "atoll",
            "image": settings.image,
            "command": ["bash", "-c", scripts.program("k8s_pod.sh")],
            "env": [first_node] if settings.nodes > 1 else [],
            "resources": {"limits": {GPU: settings.num_gpus}} if settings.num_gpus else {},
            "volumeMounts": [
                {"name": "atoll", "mountPath": "/atoll"},
                {"name": "atoll-files", "mountPath": "/atoll-files"},
                {"name": "atoll-memory", "mountPath": "/dev/shm"},  # torch needs more than 64 MB
            ],
        }


def _needs_volume(part: Part) -> bool:
    """Whether this is a syncer that keeps the run's log itself, and that sites connect to."""
    return part.is_syncer and not part.has_store


def merge_manifests(ours: Any, theirs: Any) -> Any:
    """Our manifest with the user's additions. Dicts are merged, and lists are concatenated."""
    if isinstance(ours, dict) and isinstance(theirs, dict):
        return ours | {key: merge_manifests(ours.get(key), value) for key, value in theirs.items()}
    return ours + theirs if isinstance(ours, list) and isinstance(theirs, list) else theirs
