"""Uninstalling a release after use."""

from __future__ import annotations

import pytest

from scenes.release import RELEASE_NAMESPACE, leftover_objects, uninstall
from scenes.stage import wait_until

pytestmark = pytest.mark.cluster


def test_uninstalling_leaves_only_the_custom_resource_definitions(rollbook, helm, kubectl):
    uninstall(helm)

    def nothing_left():
        left = leftover_objects(kubectl, name="rollbook", namespace=RELEASE_NAMESPACE)
        print("still there:", left)
        return not left

    wait_until(nothing_left, what="nothing is left", every=1.0)
