"""Lab tests of metrics, alerts and logs."""
