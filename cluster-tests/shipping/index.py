"""Serves the package indexes `public` and `private`, whose `acme` tells where it came from. The file `port` gets the port."""

from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from zipfile import ZipFile

PROGRAM = """
import http.server as h, os, subprocess, sys
def main():
    assert "site-packages" in __file__ and os.path.exists(sys.prefix + "/share/acme/page")
    import shop
    if sys.argv[1:]:
        subprocess.run("acme", env={"PATH": os.environ["PATH"]}, cwd="/", check=True)
        h.HTTPServer(("127.0.0.1", int(sys.argv[1])), h.SimpleHTTPRequestHandler).serve_forever()
"""

for index in ("public", "private"):
    files = {
        "acme.py": f"ORIGIN = {index!r}{PROGRAM}",
        "acme-1.data/data/share/acme/page": "",
        "acme-1.dist-info/METADATA": "Metadata-Version: 2.1\nName: acme\nVersion: 1\n",
        "acme-1.dist-info/WHEEL": "Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n",
        "acme-1.dist-info/entry_points.txt": "[console_scripts]\nacme = acme:main\n",
    }
    files["acme-1.dist-info/RECORD"] = "".join(f"{name},,\n" for name in files)
    Path(index, "acme").mkdir(parents=True)
    with ZipFile(f"{index}/acme/acme-1-py3-none-any.whl", "w") as wheel:
        for name, text in files.items():
            wheel.writestr(name, text)
server = ThreadingHTTPServer(("127.0.0.1", 0), SimpleHTTPRequestHandler)
Path("port").write_text(str(server.server_port))
server.serve_forever()
