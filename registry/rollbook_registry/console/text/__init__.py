"""Prepares text for display by translating, highlighting, and masking it."""
