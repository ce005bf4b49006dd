"""`EndedLeases` returns the same results before and after it has packed a record."""

import random

import pytest

from rollbook_registry.naming.containers.packed_log import BATCH_SIZE
from rollbook_registry.naming.state.ended_leases import EndedLease, EndedLeases


@pytest.mark.parametrize("has_replicas", [False, True])
@pytest.mark.parametrize("leases", [3, 100 * BATCH_SIZE])
def test_the_highest_term_is_remembered_until_the_lease_is_forgotten(has_replicas, leases):
    rng, ended, terms = random.Random(0), EndedLeases(has_replicas=has_replicas), {}
    for now in range(50 * BATCH_SIZE):
        id_, term, action = f"lease-{rng.randrange(leases)}", rng.randrange(1, 9), rng.randrange(5)
        assert ended.has_http_instance_ended(id_) is (id_ in terms)
        if action == 0:
            assert ended.forget_lease(id_) == terms.pop(id_, 0)
        elif action == 1:
            assert ended.ended_term(id_) == terms.get(id_)
        elif has_replicas or id_ not in terms:  # Only another replica can end a lease a second time.
            ended.remember_ended_lease(id_, EndedLease(now, None, 0, term, ""))
            terms[id_] = max(term, terms.get(id_, 0))
    assert ended.ended_terms() == (terms if has_replicas else {})
