"""Serves requests for all APIs: dispatch, access checks, long polls, uploads, and large responses."""
