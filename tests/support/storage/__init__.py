"""Real and fake etcd, stored formats, and consistency checks."""
