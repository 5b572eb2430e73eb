// Backups and restores.
