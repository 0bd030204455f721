"""The command `nodebake restore machine`, for a dead machine, for one with an empty disk, and for a living one."""
