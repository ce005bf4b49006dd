"""Configuration formats: syntax checks, diffs, zip archives, and mount options. They perform no I/O."""
