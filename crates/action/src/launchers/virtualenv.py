"""Completes a service's `virtualenv`, which has come without an interpreter, with the Python that runs this script."""

import os
import site
import sys


def vacant(name: str) -> str:
    """A file of that name may be shared with other containers, so it is not written to."""
    if os.path.lexists(name):
        os.unlink(name)
    return name


python = os.path.realpath(sys.executable)
versioned = f"python{sys.version_info[0]}.{sys.version_info[1]}"
packages = f"lib/{versioned}/site-packages"
if os.path.isdir(packages):
    with open(vacant("pyvenv.cfg"), "w") as file:
        file.write(f"home = {os.path.dirname(python)}\ninclude-system-site-packages = true\n")
    if sys.prefix != sys.base_prefix:
        # The node's own environment stays visible, like the system's modules.
        with open(vacant(f"{packages}/~node.pth"), "w") as file:
            file.write("\n".join(site.getsitepackages()))
    os.makedirs("bin", exist_ok=True)
    for name in ("python", versioned, "python3"):
        os.symlink(python, vacant(f"bin/{name}"))
