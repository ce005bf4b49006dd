"""Copies configurations in one direction per namespace, and merges those that Dubbo writes on both sides."""
