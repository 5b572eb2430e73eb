"""Network, timers and synchronization: one interface, implemented with threads and with asyncio."""
