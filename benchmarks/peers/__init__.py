"""Compares Rollbook with other Nacos-compatible registries."""
