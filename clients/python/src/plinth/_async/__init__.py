"""The asyncio API: thin wrappers that await the coroutines of `plinth._core`."""
