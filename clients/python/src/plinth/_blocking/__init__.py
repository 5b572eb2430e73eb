"""The blocking API: thin wrappers that run the coroutines of `plinth._core` in the calling thread."""
