"""How a watch reports the errors that it retries."""

import pytest
from structlog.testing import CapturingLogger

from rollbook_common.kubernetes.kubernetes_api import KubeError
from rollbook_operator import retry
from rollbook_operator.kube_clients import object_watch
from rollbook_operator.kube_clients.object_watch import ObjectWatch
from rollbook_operator.metrics import OperatorMetrics


@pytest.mark.parametrize("fields", [{}, {"kind": "Service"}])
async def test_a_failure_is_logged_and_counted_but_an_expired_watch_is_not(monkeypatch, fields):
    monkeypatch.setattr(retry, "FIRST_DELAY", 0.001)
    metrics, log = OperatorMetrics(), CapturingLogger()
    monkeypatch.setattr(object_watch, "log", log)
    watch = ObjectWatch(None, "/api/v1/services", metrics, **fields)
    await watch.handle_error(KubeError(410, "Expired", "too old"), 0)
    await watch.handle_error(TimeoutError(), 1)
    assert log.calls == [
        ("debug", ("watch_expired",), fields),
        ("warning", ("watch_failed",), {"attempt": 1, "error": "TimeoutError()", **fields}),
    ]
    assert (
        metrics.collector.get_sample_value("rollbook_operator_api_retries_total", {"request": "watch"}) == 1
    )
