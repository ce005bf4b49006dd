"""The benchmarks that produce the results in the documentation, and their baselines."""
