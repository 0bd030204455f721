"""Lab tests of the manual and its procedures."""
