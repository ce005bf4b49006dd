"""Copies the instances of services between the two sides.

``planner`` decides what each side should list, without performing I/O. ``bridged_service`` sends the
difference for one service, and ``sync`` schedules that work. ``local_side`` and ``remote_side`` manage the
connections.
"""
