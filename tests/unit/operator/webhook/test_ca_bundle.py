"""Tests how the webhook passes the trusted CAs to a sidecar."""

import dataclasses

from tests.support.kubernetes.injected_pods import SETTINGS, apply, env_of, make_unscheduled_pod

from rollbook_common.kubernetes.trusted_cas import BUNDLE_ANNOTATION, SOURCE_ANNOTATION
from rollbook_operator.webhook.core import ca_bundle
from rollbook_operator.webhook.core.injection import MAX_ANNOTATION_BYTES, inject_sidecar

UPDATED = dataclasses.replace(SETTINGS, registry_ca="PEM", ca_source="rollbook/cas")
WANTED = {SOURCE_ANNOTATION: "rollbook/cas", BUNDLE_ANNOTATION: "PEM"}


def admit(pod, settings=UPDATED):
    return apply(pod, inject_sidecar(pod, settings, "secret").patch)


def test_sidecar_reads_its_cas_from_an_annotation(pod):
    made = admit(make_unscheduled_pod(pod))
    assert made["metadata"]["annotations"].items() >= WANTED.items()
    assert env_of(made)["ROLLBOOK_REGISTRY_CA"] == "/var/run/secrets/rollbook/ca.crt"
    assert ca_bundle.has_projection(made["spec"])
    again = inject_sidecar(made, UPDATED, "other")
    assert (again.patch, again.reason) == ([], "present")


def test_copied_pod_receives_the_current_cas(pod):
    copy = admit(make_unscheduled_pod(pod), dataclasses.replace(UPDATED, registry_ca="OLD"))
    assert admit(copy)["metadata"]["annotations"][BUNDLE_ANNOTATION] == "PEM"
    del copy["metadata"]["annotations"]
    assert admit(copy)["metadata"]["annotations"] == WANTED


def test_pods_that_cannot_read_the_annotation_do_not_receive_it(pod):
    with_fixed_ca = admit(make_unscheduled_pod(pod), dataclasses.replace(UPDATED, ca_source=""))
    assert env_of(with_fixed_ca)["ROLLBOOK_REGISTRY_CA"] == "PEM"
    for other in (with_fixed_ca, make_unscheduled_pod(pod, spec__hostNetwork=True)):
        assert not WANTED.keys() & admit(other)["metadata"]["annotations"].keys()


def test_pod_without_room_for_the_annotation_receives_fixed_cas(pod):
    full = make_unscheduled_pod(pod)
    full["metadata"]["annotations"]["notes"] = "x" * (MAX_ANNOTATION_BYTES - 1000)
    made = admit(full)
    assert env_of(made)["ROLLBOOK_REGISTRY_CA"] == "PEM"
    assert made["metadata"]["annotations"] == full["metadata"]["annotations"]
