// The phases of a recovery.
