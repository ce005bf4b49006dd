"""Copies the instances of services between the two sides.

``copy_rules`` decides which instances should be registered on each side, without performing I/O.
``copy_writer`` sends the difference for one service, and ``sync`` schedules that work. ``local_sessions`` and
``remote_connection_pool`` manage the connections. ``copy_expiry`` limits how long copies outlive an outage,
and ``replica_corrections`` corrects the copies of a replica that is cut off. ``edit_expiry`` and
``leftover_edits`` handle the edits that are made to copies in Nacos.
"""
