"""Records what clients observe under faults, and checks it against ``docs/concepts/failures.md``."""
