"""The agent: Nodebake's program on the machines.

Each payload contains this package as /opt/nodebake/current/agent. The agent imports nothing else from `recipes`.
Each folder is a layer, and imports only from the layers below it. cli/parser.py names the function of each command.
"""
