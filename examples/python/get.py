"""Prints a value from this machine's copy.

    pip install grpcio grpcio-tools
    python get.py SOCKET service/NAMESPACE/KEY
"""

import sys
from pathlib import Path

import grpc

sys.path.append(str(Path(__file__).resolve().parents[2] / "kv/api/proto"))
messages, services = grpc.protos_and_services("kv.proto")

socket, key = sys.argv[1:]
with grpc.insecure_channel(f"unix:{socket}") as channel:
    answer = services.KvStub(channel).Get(messages.GetRequest(key=key.encode()), timeout=5)
if not answer.found:
    sys.exit(f"{key}: not found")
print(answer.value.decode())
