"""Writes durable records concurrently, and records the history for linearizability checks."""

from durable_writes.records import KINDS, Kind, Request
from durable_writes.writers import Writers

__all__ = ["KINDS", "Kind", "Request", "Writers"]
