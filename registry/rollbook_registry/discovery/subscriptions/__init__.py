"""Delivery of instance list changes to subscribers.

`udp_push` serves Nacos 1.x clients. The other modules serve sessions and Nacos gRPC clients; start with
`subscriptions`, which assembles them. Both mechanisms coalesce changes while a push is unacknowledged, so a
slow subscriber cannot build up a backlog. This package performs no I/O; the transports send the encoded
messages and report acknowledgments.
"""
