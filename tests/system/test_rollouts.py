"""`helm upgrade` never costs a majority, with the real StatefulSet controller of Kubernetes."""

import re

import pytest

from support.control_plane import ControlPlane
from support.processes import ROOT, CommandError, Processes, until

pytestmark = pytest.mark.long(part="kubernetes")

CHART = ROOT / "deploy/helm"


class Release:
    """The chart in a namespace of its own. Its pods are ready only if the test says so."""

    def __init__(self, processes, kubernetes, namespace):
        self.processes = processes
        self.kubernetes = kubernetes
        self.namespace = namespace
        self.pods = f"/api/v1/namespaces/{namespace}/pods"

    def helm(self, command, *flags):
        self.processes.run("helm", command, "sage", CHART, "--namespace", self.namespace, *flags)
        self.until_settled()

    def upgrade(self, values=""):
        self.helm("upgrade", "--reuse-values", "--set", values)

    def until_settled(self):
        """Waits until the controller has seen the newest StatefulSet, and all its pods exist."""

        def is_settled():
            found = self.kubernetes.request(
                "GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/sage"
            )
            is_seen = found["status"].get("observedGeneration") == found["metadata"]["generation"]
            return is_seen and len(self.tags()) == found["spec"]["replicas"]

        until("the controller has acted", is_settled)

    def tags(self):
        """The tag of each pod's image."""
        pods = self.kubernetes.request("GET", self.pods)["items"]
        return [pod["spec"]["containers"][0]["image"].split(":")[1] for pod in pods]

    def until_tags(self, *tags):
        until(f"the pods run {tags}", lambda: self.tags() == list(tags))

    def set_ready(self, *ordinals, status="True"):
        patch = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": status}]}}
        for ordinal in ordinals:
            self.kubernetes.request("PATCH", f"{self.pods}/sage-{ordinal}/status", patch)

    def refusal(self, values=""):
        before = self.tags()
        with pytest.raises(CommandError, match="a rollout could stop a majority") as refused:
            self.upgrade(values)
        assert self.tags() == before
        return str(refused.value)


@pytest.fixture(scope="module")
def control_plane(tmp_path_factory):
    with Processes(tmp_path_factory.mktemp("kubernetes")) as processes:
        yield processes, ControlPlane(processes)


@pytest.fixture
def release(control_plane, request):
    """Three ready pods with the tag `old`."""
    release = Release(*control_plane, namespace=request.node.name.replace("_", "-")[:63].rstrip("-"))
    release.helm("install", "--create-namespace", "--set", "image.tag=old")
    release.set_ready(0, 1, 2)
    return release


def test_ready_pods_are_replaced_one_at_a_time(release):
    release.upgrade("image.tag=new")
    release.until_tags("old", "old", "new")
    assert "not ready: sage-2;" in release.refusal("image.tag=newer")

    release.set_ready(2)
    release.until_tags("old", "new", "new")
    release.set_ready(1)
    release.until_tags("new", "new", "new")


def test_all_pods_can_be_stopped_and_then_upgraded_together(release):
    """Follows "With Helm" in docs/upgrade.md."""
    scale = f"/apis/apps/v1/namespaces/{release.namespace}/statefulsets/sage/scale"
    release.kubernetes.request("PATCH", scale, {"spec": {"replicas": 0}})
    release.until_tags()

    release.helm("upgrade", "--reuse-values", "--set", "image.tag=new", "--force-conflicts")
    assert release.tags() == ["new", "new", "new"]


def test_no_rollout_begins_while_a_pod_is_not_ready(release):
    release.set_ready(0, status="False")
    assert "not ready: sage-0;" in release.refusal("image.tag=new")

    # This restarts no pod.
    release.upgrade("service.annotations.team=a")
    assert release.tags() == ["old", "old", "old"]


def test_a_terminating_pod_is_not_ready(release):
    pod = f"{release.pods}/sage-1"
    release.kubernetes.request("PATCH", pod, {"metadata": {"finalizers": ["example.com/hold"]}})
    release.kubernetes.request("DELETE", pod)
    assert "not ready: sage-1;" in release.refusal("image.tag=new")


def test_a_repair_restarts_only_the_broken_pod(release):
    release.set_ready(0, status="False")
    override = re.search(r"--set (\S+)", release.refusal("image.tag=new"))[1]
    release.upgrade(f"image.tag=new,{override}")
    assert release.tags() == ["old", "old", "old"]

    release.kubernetes.request("DELETE", f"{release.pods}/sage-0")
    release.until_tags("new", "old", "old")

    # Helm reuses the override, but it has expired.
    assert "not ready: sage-0;" in release.refusal()
    release.set_ready(0)
    release.upgrade()
    release.until_tags("new", "old", "new")
    release.set_ready(2)
    release.until_tags("new", "new", "new")


def test_values_can_change_while_no_pod_is_ready(release):
    release.set_ready(0, 1, 2, status="False")
    release.upgrade("image.tag=new")
    release.until_tags("old", "old", "new")


def test_pods_that_are_no_members_can_come_and_go(release):
    release.upgrade("replicas=5,image.tag=new")
    assert release.tags() == ["old", "old", "old", "new", "new"]
    assert "not ready: sage-3, sage-4;" in release.refusal("image.tag=newer")

    release.upgrade("replicas=3,image.tag=old")
    assert release.tags() == ["old", "old", "old"]


def test_a_rollout_that_bypasses_the_chart_does_not_wait(release):
    """The reason for the check, and its documented limit."""
    release.set_ready(0, status="False")
    path = f"/apis/apps/v1/namespaces/{release.namespace}/statefulsets/sage"
    spec = release.kubernetes.request("GET", path)["spec"]
    spec["template"]["spec"]["containers"][0]["image"] = "sagedb:new"
    release.kubernetes.request("PATCH", path, {"spec": spec})
    release.until_tags("old", "old", "new")
