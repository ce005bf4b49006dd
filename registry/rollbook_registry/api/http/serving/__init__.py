"""Serves declared routes: dispatch, access checks, long polls, uploads, and large responses."""
