"""The settings with which the build host and the controller run Helm, and protect its release records."""

POLICY = "nodebake-helm-records"  # the admission policy, and its binding to all Secrets with REVISION_LABEL
# The revision that a run of Nodebake creates. An administrator's later revision inherits the label, not the number.
REVISION_LABEL = "nodebake.local/revision"
SKIP_SCHEMA = "--skip-schema-validation"  # a chart's schema may refer to URLs, so only the build host checks values


def install_command(revision: int, *, has_namespace: bool) -> list[str]:
    """Return the arguments with which Helm creates a revision.

    Unlike an upgrade, `install` refuses an existing record. Without --reset-values, empty values mean the last ones.
    The controller applies crds/ itself. --create-namespace applies an empty Namespace as the field manager of all
    releases (Helm v4.3, pkg/action/install.go), which would remove the labels that another chart has set.
    """
    command = ["install"] if revision == 1 else ["upgrade", "--install", "--reset-values"]
    options = ["--server-side=true", "--force-conflicts", "--skip-crds"]
    if not has_namespace:
        options.append("--create-namespace")
    return [*command, *options, f"--labels={REVISION_LABEL}={revision}"]
