"""Provides registries that live for one test."""

from __future__ import annotations

from registryfixtures import registry, start, tls

__all__ = ["registry", "start", "tls"]
