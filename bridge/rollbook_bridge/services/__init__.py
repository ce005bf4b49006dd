"""Synchronization of services.

``core`` decides what each side should list, ``service`` sends the difference for one service, and ``sync``
schedules that work. ``local_side`` and ``remote_side`` manage the connections.
"""
