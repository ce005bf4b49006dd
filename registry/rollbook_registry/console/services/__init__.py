"""The pages and forms for services, instances, and clients."""
