"""Programs that run in test pods. They are passed to the pods as text, so they cannot import each other."""
