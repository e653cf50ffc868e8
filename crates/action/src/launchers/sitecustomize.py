"""Has each Python of a service read the .pth files of its folder. Python ignores those on PYTHONPATH."""

import os
import site
import sys

sys.path.remove(os.path.dirname(__file__))
count, hosts = len(sys.path), sys.path.index(os.path.dirname(os.__file__))
for file in filter(None, os.environ.get("__EMBERMESH_PATH_FILES", "").split(os.pathsep)):
    site.addpackage(*os.path.split(file), None)
# The service's modules come before the host's.
sys.path[hosts:] = sys.path[count:] + sys.path[hosts:count]

# The service or the host may have a module of this name too.
own = sys.modules.pop(__name__)
try:
    __import__(__name__)
except ModuleNotFoundError as error:
    if error.name != __name__:
        raise
    sys.modules[__name__] = own
