"""Runs pip, and has it judge markers for the Python version and the processor in the first two arguments.

pip's own --python-version and --platform choose only among wheels.
"""

import sys

# The project's modules must not hide those of pip.
sys.path = [folder for folder in sys.path if folder]


def main() -> None:
    import importlib
    import runpy

    version, processor = sys.argv[1:3]
    del sys.argv[1:3]
    of_node = {
        "implementation_name": "cpython",
        "implementation_version": version,
        "platform_machine": processor,
        "platform_python_implementation": "CPython",
        "python_full_version": version,
        "python_version": version.rpartition(".")[0],
    }
    marker = importlib.import_module("pip._vendor.packaging.markers").Marker
    evaluate = marker.evaluate

    def for_node(self: object, environment: "dict[str, str] | None" = None, *args: object, **named: object) -> object:
        return evaluate(self, {**(environment or {}), **of_node}, *args, **named)

    marker.evaluate = for_node
    runpy.run_module("pip", run_name="__main__", alter_sys=True)


main()
