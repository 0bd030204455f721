"""The part of a plan that keeps the data of claims before an update, and returns the data in a rollback."""
