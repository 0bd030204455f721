"""The program `nodebake`: its argument parser, its entry point, and the commands that administrators type."""
