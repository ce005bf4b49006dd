"""Delivery of instance list changes to subscribers.

``subscriptions.py`` serves sessions and Nacos gRPC clients, and ``udp_push.py`` serves Nacos 1.x clients.
Both coalesce changes while a push is unacknowledged, so a slow subscriber cannot build up a backlog. Neither
module performs I/O itself; the transports send the encoded messages and report acknowledgments.
"""
