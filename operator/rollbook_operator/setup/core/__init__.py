"""The checks that decide whether a release can be installed or upgraded."""
