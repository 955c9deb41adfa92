"""Linux namespaces, in which a test may change the network and the files of /etc."""

import os
import subprocess

UNSHARE = ["unshare", "--map-root-user", "--mount", "--net"]


def environment():
    """The environment for `UNSHARE`. No proxy is reachable from there."""
    direct = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    return direct | {"NETWORK_ISOLATED": "1"}


def is_isolated():
    return "NETWORK_ISOLATED" in os.environ


def replace_file(path, replacement):
    assert is_isolated(), f"this would replace {path} for the whole machine; mark the test as `isolated`"
    subprocess.run(["mount", "--bind", replacement, path], check=True)
