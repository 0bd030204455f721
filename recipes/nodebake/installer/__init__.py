"""The installer: the program on installation media that writes the operating system to a machine's disk.

It runs in the initrd, with the Python of the operating system image. It imports only `nodebake.protocol`.
"""
