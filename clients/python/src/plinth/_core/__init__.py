"""Client logic, written once as coroutines against `plinth._io.base.IO`."""
