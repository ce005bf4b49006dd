"""Installs Rollbook with values-production.yaml and the Secrets that those values require."""

import base64
import contextlib
import os

from scenes import etcd
from scenes.config_center import PASSWORD
from scenes.release import CHART, RELEASE_NAMESPACE, installed

PRODUCTION = f"--values={CHART / 'values-production.yaml'}"
HOST = f"rollbook.{RELEASE_NAMESPACE}.svc"


def manifest(kind, name, api="v1", **fields):
    return {"apiVersion": api, "kind": kind, "metadata": {"name": name}, **fields}


def encryption_keys():
    return manifest("Secret", "rollbook-keys", stringData={"keys": base64.b64encode(os.urandom(32)).decode()})


def published(name, content, **annotations):
    """Return a ConfigMap that the operator publishes as the configuration NAME.yaml."""
    metadata = {"name": name, "labels": {"rollbook.io/publish": "true"}, "annotations": annotations}
    return manifest("ConfigMap", name, metadata=metadata, data={f"{name}.yaml": content})


def tls_secret(authority):
    """Return the registry's TLS Secret, with a new certificate from the given CA."""
    return manifest("Secret", "rollbook-tls", stringData=authority.secret_data(HOST))


@contextlib.contextmanager
def production_release(cluster, kubectl, helm, authority, *more, replicated):
    """Install the release, and remove it together with its Secrets and data afterward."""
    kubectl.require_routes()
    options = [PRODUCTION, "--set=tls.existingSecret=rollbook-tls", *more]
    if replicated:
        etcd.load_etcd_image(cluster)
        options += [f"--values={CHART / 'values-ha.yaml'}", *etcd.SLOW_DISK]
    admin = manifest("Secret", "rollbook-admin", stringData={"password": PASSWORD})
    secrets = (admin, tls_secret(authority), encryption_keys())
    kubectl.apply(manifest("Namespace", RELEASE_NAMESPACE))
    kubectl.apply(*secrets, namespace=RELEASE_NAMESPACE)
    try:
        with installed(helm, *options):
            yield
    finally:
        names = [secret["metadata"]["name"] for secret in secrets]
        kubectl("delete", "secret", *names, namespace=RELEASE_NAMESPACE)
