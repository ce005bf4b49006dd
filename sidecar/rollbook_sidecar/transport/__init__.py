"""Accepts connections, and reads and writes HTTP messages. These modules contain no routes."""
