"""Install the operator's objects and charts into a temporary API server on the build host, with the real Helm."""
