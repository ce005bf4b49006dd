"""Provides the in-process registry fixtures."""

from tests.support.registry.fixtures import registry, start, tls

__all__ = ["registry", "start", "tls"]
