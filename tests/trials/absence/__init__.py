"""The trial of a node that stays away, on disks that have no space for a second copy."""
