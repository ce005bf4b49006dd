"""What every page is built from: requests, sessions, templates, forms, and calls to the native API."""
