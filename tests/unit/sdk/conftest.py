"""Fixtures that run a registry for the duration of a test."""

from tests.support.registry.fixtures import registry, start, tls

__all__ = ["registry", "start", "tls"]
