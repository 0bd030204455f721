"""The operator's commands: check an update, show its plan, and start or control its rollout."""
