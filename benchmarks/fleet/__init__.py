"""Simulates a fleet of pods that use Nacos gRPC clients."""
