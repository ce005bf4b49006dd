"""The pages for logins, users, and roles."""
