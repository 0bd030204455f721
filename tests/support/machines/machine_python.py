"""The product's files that machines run, by the Python that runs them."""

from nodebake.builder.artifacts import node, trust
from nodebake.builder.render import overlays
from nodebake.builder.sources.debian import runtime
from nodebake.builder.util.installation import PACKAGE

PAYLOAD_VERSION = runtime.PYTHON.removeprefix("python")
OLDEST_VERSION = "3.11"  # of Debian 12
PLUGIN = PACKAGE / "kubectl_plugin.py"
# These files run before the payload is mounted, on a Linux that the operator has chosen.
ON_OWN_PYTHON = [node.FETCH_SOURCE, *(PACKAGE / name for name in trust.MODULES)]
_SHIPPED = {*overlays.agent_modules(), *PACKAGE.glob("installer/**/*.py"), *PACKAGE.glob("builder/**/boot_mirror.py")}
ON_DEBIAN_13 = sorted(_SHIPPED - {*ON_OWN_PYTHON, PLUGIN})
