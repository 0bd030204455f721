"""The names by which the build host and the machines recognize the cluster's administrators."""

# The prefix of administrators' user names. A ClusterRoleBinding lists the current user names, so a certificate can be
# revoked. With a group such as system:masters, one member's rights could not be revoked.
ADMIN_USER = "nodebake:admin:"
ADMIN_BINDING = "nodebake:cluster-admins"
