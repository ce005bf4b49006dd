"""Tests for deciding when to compact etcd, defragment a member, and disarm the space alarm."""

import pytest

from rollbook_registry.storage.etcd.core.space_planner import (
    DEFRAGMENTATION_TIMEOUT,
    FAILURE_PAUSE,
    MAX_HISTORY_STEP,
    STANDBY_DELAY,
    Compact,
    Defragment,
    Disarm,
    MemberSpace,
    SpacePlanner,
    SpaceSurvey,
)

MIB = 1024 * 1024
QUOTA = 2048 * MIB


class EtcdSpaceModel:
    """A model of three members that store ``live`` MiB, and ``dead`` MiB of old revisions."""

    def __init__(self, *, live, dead=0, alarm=False, ordinal=0):
        self.planner = SpacePlanner(ordinal=ordinal)
        self.live, self.alarm = live, alarm
        self.dead = {1: dead}
        self.revision = 1
        self.sizes = dict.fromkeys((3, 1, 2), live + dead)
        self.silent = self.down = 0
        self.fails = False
        self.now = 0.0

    @property
    def in_use(self):
        return self.live + sum(self.dead.values())

    def write(self, *, dead, live=0):
        self.revision += 1
        self.live += live
        self.dead[self.revision] = dead
        self.sizes = {number: max(size, self.in_use) for number, size in self.sizes.items()}

    def run(self, seconds):
        """Survey the members once a second, and return the actions taken."""
        taken = []
        for _ in range(int(seconds)):
            self.now += 1
            members = [
                MemberSpace(f"m{n}", n, self.revision, size * MIB, self.in_use * MIB, QUOTA, self.alarm)
                for n, size in self.sizes.items()
            ]
            survey = SpaceSurvey(members[self.silent + self.down :], self.silent, self.down)
            if (action := self.planner.plan_action(survey, self.now)) is None:
                continue
            failed = self.fails and isinstance(action, Defragment)
            self.planner.record_result(action, succeeded=not failed, duration=0.1, now=self.now)
            if isinstance(action, Compact):
                self.dead = {at: size for at, size in self.dead.items() if at > action.revision}
            elif isinstance(action, Disarm):
                self.alarm = False
            elif not failed:
                # A defragmented file is slightly larger than its content.
                self.sizes[action.member.member_id] = self.in_use + 1
            taken.append(action.member.url if isinstance(action, Defragment) else type(action).__name__)
        return taken


def test_a_healthy_cluster_is_left_alone():
    assert EtcdSpaceModel(live=600, dead=50).run(1000) == []


def test_rewrites_are_compacted_by_volume_and_recent_history_is_kept():
    cluster = EtcdSpaceModel(live=600)
    step = MAX_HISTORY_STEP // MIB
    for second in range(1000):
        cluster.write(dead=8)
        assert set(cluster.run(1)) <= {"Compact"}
        assert second < 30 or step <= cluster.in_use - cluster.live <= 2 * step + 16


def test_a_large_file_is_defragmented_before_it_raises_the_alarm():
    assert EtcdSpaceModel(live=100, dead=1500).run(100) == ["Compact", "m1", "m2", "m3"]


def test_an_alarm_is_disarmed_after_every_member_has_been_defragmented():
    assert EtcdSpaceModel(live=100, dead=1948, alarm=True).run(100) == ["Compact", "m1", "m2", "m3", "Disarm"]


@pytest.mark.slow
@pytest.mark.parametrize("live", [1945, 2048])
def test_live_data_at_the_quota_is_defragmented_once_and_recovers_after_deletions(live):
    cluster = EtcdSpaceModel(live=live, dead=2048 - live, alarm=True)
    assert cluster.run(10_000) == ["Compact", "m1", "m2", "m3"]
    assert cluster.planner.missing_bytes > 0
    cluster.write(live=-200, dead=200)
    assert cluster.run(100) == ["Compact", "m1", "m2", "m3", "Disarm"]
    assert cluster.planner.missing_bytes == 0


def test_old_revisions_are_never_mistaken_for_live_data():
    cluster = EtcdSpaceModel(live=100, dead=1948, alarm=True)
    for _ in range(10):
        cluster.run(1)
        assert cluster.planner.missing_bytes == 0


def test_nothing_is_defragmented_while_a_member_may_be_defragmenting():
    cluster = EtcdSpaceModel(live=100, dead=1948, alarm=True)
    cluster.silent = 1
    assert cluster.run(DEFRAGMENTATION_TIMEOUT) == ["Compact"]
    assert cluster.run(10) == ["m1", "m2", "Disarm"]


def test_a_degraded_cluster_is_defragmented_only_during_an_alarm():
    cluster = EtcdSpaceModel(live=100, dead=1900)
    cluster.down = 1
    assert cluster.run(1000) == ["Compact"]
    cluster.alarm = True
    assert cluster.run(10) == ["m1", "m2", "Disarm"]


def test_replicas_with_lower_ordinals_act_first():
    cluster = EtcdSpaceModel(live=100, dead=1948, alarm=True, ordinal=2)
    assert cluster.run(2 * STANDBY_DELAY) == ["Compact"]
    cluster.sizes[1] = 101  # another replica is making progress
    assert cluster.run(2 * STANDBY_DELAY) == []
    assert cluster.run(1) == ["m2"]


def test_a_failing_defragmentation_is_retried_slowly_and_the_alarm_stays():
    cluster = EtcdSpaceModel(live=100, dead=1948, alarm=True)
    cluster.fails = True
    assert cluster.run(7 * FAILURE_PAUSE) == ["Compact", "m1", "m1", "m1"]


def test_a_cluster_that_was_restored_from_a_backup_is_compacted_again():
    cluster = EtcdSpaceModel(live=100, dead=1948, alarm=True)
    cluster.revision = 1000
    cluster.run(100)
    restored = EtcdSpaceModel(live=100, dead=1948, alarm=True)
    restored.planner, restored.now = cluster.planner, cluster.now
    assert restored.run(100) == ["Compact", "m1", "m2", "m3", "Disarm"]
