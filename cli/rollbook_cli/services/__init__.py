"""Commands that inspect and change services and their instances."""
