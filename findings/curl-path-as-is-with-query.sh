#!/usr/bin/env bash
# curl 8.23.0 ignores --path-as-is when an option adds to the query: with --url-query, or with --get and --data, it
# removes dot segments without a warning. The same query written into the URL keeps them.
#
# Seen, for /b/../c:
#   query in the URL: /b/../c?a=1
#   --url-query: /c?a=1
#   --get --data: /c?a=1
#
# Such a request would reach another key, so Cinnabar also takes a key in the query (docs/http.md).
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
micromamba create --quiet --yes --prefix "$work/env" --channel conda-forge curl=8.23.0 >/dev/null

python3 - "$work/env/bin/curl" <<'PYTHON'
import http.server
import subprocess
import sys
import threading


class Echo(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(self.path.encode())

    def log_message(self, *_):
        pass


server = http.server.HTTPServer(("127.0.0.1", 0), Echo)
threading.Thread(target=server.serve_forever, daemon=True).start()
url = f"http://127.0.0.1:{server.server_port}/b/../c"
for name, arguments, expected in [
    ("query in the URL", [url + "?a=1"], "/b/../c?a=1"),
    ("--url-query", [url, "--url-query", "a=1"], "/c?a=1"),
    ("--get --data", [url, "--get", "--data", "a=1"], "/c?a=1"),
]:
    seen = subprocess.check_output([sys.argv[1], "-q", "-sS", "--noproxy", "*", "--path-as-is", *arguments], text=True)
    print(f"{name}: {seen}")
    assert seen == expected
PYTHON
