"""The rules for rollouts and suspects, which perform no I/O."""
