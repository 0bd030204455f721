"""Call the main CNI plug-in of a dual-stack node, as containerd does."""

import json
from pathlib import Path

PLUGIN = "/opt/cni/bin/nodebake-bridge"


def shell_function(conflist: Path, script: str, binaries: Path) -> str:
    """Return shell code that defines `cni COMMAND NAMESPACE`.

    Args:
        conflist: The node's CNI configuration. Its directory becomes the working directory, and gets more files.
        script: The content of PLUGIN.
        binaries: A directory with the reference plug-ins.
    """
    folder = conflist.parent
    plugin = folder / Path(PLUGIN).name
    script = script.replace("/opt/nodebake/current/cni", str(binaries))
    plugin.write_text(script.replace("/opt/nodebake/current/bin/", ""))
    plugin.chmod(0o755)
    config = json.loads(conflist.read_text())
    config |= config.pop("plugins")[0]
    config["ipam"]["dataDir"] = str(folder / "addresses")
    (folder / "config.json").write_text(json.dumps(config))
    variables = f"CNI_COMMAND=$1 CNI_CONTAINERID=$2 CNI_NETNS=/run/netns/$2 CNI_IFNAME=eth0 CNI_PATH={binaries}"
    return f"cd {folder}; cni() {{ {variables} ./{config['type']} <config.json; }}\n"
