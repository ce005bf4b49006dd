"""Uninstalling a release after use."""

import pytest

from scenes.release import RELEASE_NAMESPACE, leftover_objects, uninstall
from scenes.stage import wait_until

pytestmark = pytest.mark.cluster


def test_uninstalling_leaves_only_the_definitions_the_volume_and_its_secrets(rollbook, helm, kubectl):
    uninstall(helm)

    def only_data_is_left():
        left = leftover_objects(kubectl, name="rollbook", namespace=RELEASE_NAMESPACE)
        print("still there:", left)
        # The Jobs of upgrades that other tests saw rejected remain for an hour.
        return {item for item in left if not item.startswith(("job.", "pod/rollbook-setup-"))} == {
            "persistentvolumeclaim/data-rollbook-registry-0",
            "secret/rollbook-admin",
            "secret/rollbook-generated-tls",
        }

    wait_until(only_data_is_left, what="only the data is left", every=1.0)
