"""Replaces the records of a namespace by a CSV file of keys and values, atomically.

    pip install grpcio grpcio-tools
    python publish.py NAMESPACE FILE

It reads CINNABAR_SERVER (a voter), CINNABAR_CA, CINNABAR_CERT and CINNABAR_KEY, like the command line.
"""

import csv
import itertools
import logging
import os
import sys
from pathlib import Path

import grpc

sys.path.append(str(Path(__file__).resolve().parents[2] / "kv/api/proto"))
messages, services = grpc.protos_and_services("namespaces.proto")


def requests(namespace, file):
    yield messages.PublishRequest(namespace=namespace)
    rows = (row for row in csv.reader(file, strict=True) if row)
    first = [row for row in itertools.islice(rows, 1) if row != ["key", "value"]]
    records = (messages.TableRecord(key=k.encode(), value=v.encode()) for k, v in itertools.chain(first, rows))
    # Send fewer records in a message if they are large.
    while batch := list(itertools.islice(records, 500)):
        yield messages.PublishRequest(records=batch)
    # After an exception above, the stream has no end, and the store changes nothing.
    yield messages.PublishRequest(end=True)


# grpcio only logs an exception in `requests`.
logging.basicConfig()
namespace, path = sys.argv[1:]
ca, key, cert = (Path(os.environ[f"CINNABAR_{name}"]).read_bytes() for name in ("CA", "KEY", "CERT"))
channel = grpc.secure_channel(os.environ["CINNABAR_SERVER"], grpc.ssl_channel_credentials(ca, key, cert))
with channel, open(path, newline="", encoding="utf-8") as file:
    try:
        result = services.NamespacesStub(channel).Publish(requests(namespace, file))
    except grpc.RpcError as error:
        sys.exit(error.details())
print(f"{result.state}: {result.added} added, {result.changed} changed, {result.deleted} deleted")
