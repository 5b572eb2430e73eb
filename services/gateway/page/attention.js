// Collects everything that needs attention.
