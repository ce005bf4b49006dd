"""The routes for users, their sessions, and roles."""
