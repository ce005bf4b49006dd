"""The entry point of the ``standalone`` image, which takes the place of a Nacos container."""
