"""Programs that run in test pods. The pods receive them as source code, so they cannot import each other."""
