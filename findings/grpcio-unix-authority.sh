#!/usr/bin/env bash
# With default settings, Python's grpcio 1.86.1 cannot call a server on Rust's h2 crate (hyper, tonic) over a Unix
# socket. grpcio sends the percent-encoded path of the socket as `:authority`. RFC 3986 allows that in a host name,
# but h2 resets the stream before the application sees the request. The server here is Granian 2.8.10, which is built
# on hyper.
#
# Seen:
#   default: INTERNAL, RST_STREAM
#   grpc.default_authority=localhost: NOT_FOUND, from the application
#
# Cinnabar overwrites this authority before h2 reads it (kv/src/server/authority_filter.rs), so clients need no option.
set -euo pipefail
work=$(mktemp -d)
server=
trap '[ -z "$server" ] || { kill "$server"; wait "$server" || true; }; rm -rf "$work"' EXIT
cd "$work"
python3 -m venv venv
venv/bin/pip install --quiet grpcio==1.86.1 granian==2.8.10

cat >app.py <<'PYTHON'
async def app(scope, protocol):
    await protocol()
    headers = [("content-type", "application/grpc"), ("grpc-status", "5"), ("grpc-message", "from the application")]
    protocol.response_empty(200, headers)
PYTHON
venv/bin/granian --interface rsgi --http 2 --uds "$work/server.sock" --no-log app:app &
server=$!

venv/bin/python - "unix:$work/server.sock" <<'PYTHON'
import sys

import grpc


def call(options):
    with grpc.insecure_channel(sys.argv[1], options) as channel:
        try:
            channel.unary_unary("/example.Service/Method")(b"", timeout=30, wait_for_ready=True)
        except grpc.RpcError as error:
            return f"{error.code().name}, {'RST_STREAM' if 'RST_STREAM' in error.details() else error.details()}"


default, named = call([]), call([("grpc.default_authority", "localhost")])
print(f"default: {default}\ngrpc.default_authority=localhost: {named}")
assert (default, named) == ("INTERNAL, RST_STREAM", "NOT_FOUND, from the application")
PYTHON
