"""Types that programs exchange through the HTTP API, but that the SDK does not need."""
