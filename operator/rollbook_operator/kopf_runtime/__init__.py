"""Runs kopf inside the operator process. The functions that kopf calls are in ``rollbook_operator.handlers``.

``runner`` starts kopf and detects when it stops working. ``internals`` contains every use of an undocumented
kopf API.
"""
