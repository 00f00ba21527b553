"""Works out the state of a *part* (the syncer or a site) from its Kubernetes Job and pods.

`k8s.py` fetches these objects with `kubectl get`, and calls `state_of`. The first match counts:

    what the cluster reports                         phase
    the part has no Job                              stopped
    a pod's termination message is "2"               failed: the user has to fix something
    a pod's image can't be pulled                    failed
    all pods have succeeded                          over
    no node has room for a pod                       waiting
    a pod is pending or running                      running
    a queue such as Kueue has suspended the Job      waiting
    a pod has failed, and isn't replaced yet         waiting
    anything else, such as a newly created Job       running
"""

from __future__ import annotations

from collections.abc import Sequence

from atoll.launcher.engines.k8s_manifests import Manifest
from atoll.launcher.node.part import PartState

IMAGE_ERRORS = ("ErrImagePull", "ImagePullBackOff", "ErrImageNeverPull", "InvalidImageName")
NO_POD = "its Job has no pod: `kubectl describe job` says why"


def state_of(owner: Manifest, pods: Sequence[Manifest], stamp: str) -> PartState:
    """The state of a part. `owner` is its Job, or its Service if it has no Job.

    `stamp` identifies the configuration with which the part was started, and is passed through.
    """
    if owner["kind"] != "Job":
        return PartState("stopped", stamp)
    pods = [pod for pod in pods if not is_deleted(pod)]
    states = [
        container["state"]
        for pod in pods
        for container in pod["status"].get("containerStatuses", [])
    ]
    exit_codes = [state.get("terminated", {}).get("message", "").strip() for state in states]
    # If a restart won't help, `k8s_pod.sh` exits with 0, so that Kubernetes doesn't try one. It
    # leaves its real exit code, 2, in the termination message.
    if "2" in exit_codes:
        return PartState("failed", stamp)
    for waiting in (state.get("waiting", {}) for state in states):
        if waiting.get("reason") in IMAGE_ERRORS:
            return PartState("failed", stamp, f"{waiting.get('message')}: correct its `image`")
    if owner["status"].get("succeeded", 0) >= owner["spec"]["completions"]:
        return PartState("over", stamp)
    for pod in pods:
        for condition in pod["status"].get("conditions", []):
            why = condition.get("message", "")
            # A new pod is also unschedulable for a moment, until its volume has been created.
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


def is_deleted(pod: Manifest) -> bool:
    """Whether the pod was deleted or evicted. It is still listed until it has shut down."""
    return "deletionTimestamp" in pod["metadata"]


def rank_of(pod: Manifest) -> int:
    """The pod's number within its Job, which is its node rank for torch.distributed."""
    return int(pod["metadata"]["annotations"]["batch.kubernetes.io/job-completion-index"])
