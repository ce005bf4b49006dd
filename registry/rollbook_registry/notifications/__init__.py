"""Sends selected audit events to a webhook or a chat service."""
