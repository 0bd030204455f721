"""The names with which the build host and the controller protect Helm's release records."""

POLICY = "nodebake-helm-records"  # the admission policy, and its binding to all Secrets with REVISION_LABEL
# The revision that a run of Nodebake creates. An administrator's later revision inherits the label, not the number.
REVISION_LABEL = "nodebake.local/revision"
