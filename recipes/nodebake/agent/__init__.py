"""The agent: Nodebake's program on the machines.

Machines have this package and `nodebake.protocol`, below /opt/nodebake/current.
Each folder is a layer, and imports only from the layers below it. cli/parser.py names the function of each command.
"""
