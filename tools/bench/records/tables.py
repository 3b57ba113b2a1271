"""The tables that are written and read, and a client of the Redis protocol that checks every response.

A table is a CSV file for `cinnabar kv import`. Keys and values are random Base64 text, so keys arrive in random order,
and share only the prefix of the namespace. `table[n]` is the full key and the value.
"""

import base64
import itertools
import mmap
import random
import socket

NAMESPACE = "bench"
PREFIX = f"service/{NAMESPACE}/".encode()
# Characters of a key after the prefix: 96 bits, so that no two keys are equal.
KEY_BYTES = 16
# Full key and value of a small record.
RECORD_BYTES = 76
LONG_VALUE_BYTES = (2 << 10, 20 << 10)
RESPONSE_MAX_S = 60


def text(source, length):
    return bytearray(base64.b64encode(source.randbytes(length * 3 // 4 + 3))[:length])


class Table:
    def __init__(self, path, chunks, offsets):
        """`offsets` has the start of each line, and the end of the last."""
        self.path, self.offsets = path, offsets
        with open(path, "w+b") as file:
            file.writelines(chunks)
            file.flush()
            self.bytes = mmap.mmap(file.fileno(), 0)
        # Otherwise the measured syncs would wait for this file.
        self.bytes.flush()

    def __len__(self):
        return len(self.offsets) - 1

    def __getitem__(self, n):
        line = self.bytes[self.offsets[n] : self.offsets[n + 1] - 1]
        return PREFIX + line[:KEY_BYTES], line[KEY_BYTES + 1 :]

    def last(self):
        return self[len(self) - 1]

    def gets(self, numbers):
        """The pipelined requests for these records, and the correct responses."""
        records = [self[n] for n in numbers]
        requests = [b"*2\r\n$3\r\nGET\r\n$%d\r\n%b\r\n" % (len(key), key) for key, _ in records]
        return b"".join(requests), b"".join([b"$%d\r\n%b\r\n" % (len(value), value) for _, value in records])


def small_records(path, records):
    source, width, step = random.Random(1), RECORD_BYTES - len(PREFIX) + len(",\n"), 1 << 16

    def chunk(lines):
        data = text(source, lines * width)
        data[KEY_BYTES::width], data[width - 1 :: width] = b"," * lines, b"\n" * lines
        return data

    chunks = (chunk(min(step, records - first)) for first in range(0, records, step))
    return Table(path, chunks, range(0, records * width + 1, width))


def long_values(path, total_bytes):
    """Returns the table, and the lengths of its values."""
    source = random.Random(2)
    lengths = [source.randint(*LONG_VALUE_BYTES) for _ in range(total_bytes * 2 // sum(LONG_VALUE_BYTES))]
    lines = (b"%b,%b\n" % (text(source, KEY_BYTES), text(source, length)) for length in lengths)
    offsets = itertools.accumulate((KEY_BYTES + length + len(",\n") for length in lengths), initial=0)
    return Table(path, lines, list(offsets)), lengths


def command(*words):
    return b"*%d\r\n" % len(words) + b"".join([b"$%d\r\n%b\r\n" % (len(word), word) for word in words])


class Connection(socket.socket):
    def __init__(self, path):
        super().__init__(socket.AF_UNIX)
        self.settimeout(RESPONSE_MAX_S)
        try:
            self.connect(str(path))
        except OSError:
            self.close()
            raise

    def call(self, *words):
        """Returns a bulk string's content, or else the line of the response."""
        self.sendall(command(*words))
        with self.makefile("rb") as reader:
            line = reader.readline().rstrip()
            return reader.read(int(line[1:]) + 2)[:-2] if line[:1] == b"$" and line != b"$-1" else line

    def expect(self, requests, responses):
        self.sendall(requests)
        at = 0
        while at < len(responses):
            received = self.recv(len(responses) - at)
            if not received or not responses.startswith(received, at):
                errors = [line for line in received.split(b"\r\n") if line.startswith((b"-", b"$-"))]
                raise RuntimeError(f"wrong response to {requests[:80]!r}: {(errors or [received])[0][:300]!r}")
            at += len(received)
