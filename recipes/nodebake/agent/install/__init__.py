"""Install this machine: check it, write the artifact's files, and start the services. Also roll an installation back.

The shell program first-boot has verified the artifact and mounted its payload before it starts the agent.
"""
