"""The types and parameters with which routes are declared, and the OpenAPI document derived from them."""
