"""The command `nodebake`: its arguments, and the commands that administrators type."""
