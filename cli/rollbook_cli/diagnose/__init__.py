"""The troubleshooting commands: ``doctor``, ``diff``, ``drift``, ``top`` and ``version``.

The comparison logic of ``diff`` (in ``pod_comparison``) and the rendering of ``top`` (in ``top_view``)
perform no I/O, so they can be tested without a Kubernetes cluster or a terminal.
"""
