"""Runs the launcher from its bytecode, which an agent passes on from container to container.

Compiling the launcher takes as long as the interpreter's own start.
"""

import marshal
import sys

__file__ = sys.argv.pop()
# With PYTHONSAFEPATH, the path does not begin with the working directory.
sys.path[:] = [__file__.rpartition("/")[0], *filter(None, sys.path)]
version = sys.version.encode() + b"\0"
with open(__file__ + "c", "a+b") as compiled:
    compiled.seek(0)
    if compiled.read(len(version)) == version:
        code = marshal.loads(compiled.read())
    else:
        with open(__file__, "rb") as source:
            code = compile(source.read(), "<launcher>", "exec")
        compiled.truncate(0)
        compiled.write(version + marshal.dumps(code))
exec(code)
