"""Keeps the records under a prefix in a dict: lists them, then follows the changes, also over restarts of the node.

    pip install grpcio grpcio-tools
    python watch.py SOCKET service/NAMESPACE/
"""

import sys
import time
from pathlib import Path

import grpc

sys.path.append(str(Path(__file__).resolve().parents[2] / "kv/api/proto"))
messages, services = grpc.protos_and_services("kv.proto")


def tables(kv, prefix):
    """Yields the records at the start and after each entry, never half of a publish. Ends if it must list again."""
    table, token = {}, b""
    while True:
        page = kv.Scan(messages.ScanRequest(prefix=prefix, token=token), timeout=30)
        table.update((record.key, record.value) for record in page.records)
        if not (token := page.next_token):
            break
    yield table
    events = []
    for message in kv.Watch(messages.WatchRequest(prefix=prefix, after_index=page.at_index, origin=page.stamp.origin)):
        if message.HasField("changes"):
            events.extend(message.changes.events)
            if not message.changes.more:
                for event in events:
                    if event.kind == messages.Op.KIND_PUT:
                        table[event.key] = event.value
                    else:
                        table.pop(event.key, None)
                events.clear()
                yield table


socket, prefix = sys.argv[1:]
kv = services.KvStub(grpc.insecure_channel(f"unix:{socket}"))
while True:
    try:
        for table in tables(kv, prefix.encode()):
            print(f"{len(table)} records, first {min(table.items(), default=None)}", flush=True)
    except grpc.RpcError as error:
        if error.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.INVALID_ARGUMENT):
            sys.exit(error.details())
        print(f"{error.details()}; trying again", file=sys.stderr)
    time.sleep(1)
