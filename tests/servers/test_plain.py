"""The plain protocol of a real edge node, spoken without the product's code (docs/formats.md)."""

import contextlib
import hashlib
import os
import select
import signal
import socket
import unittest

import rig

PREFACE = b"CNB\x01"
SIGN, CERTIFICATES, LIST, WATCH = 2, 3, 4, 5
REJECTION, SIGNATURE, FOUND, PAGE, CHANGED = 2, 3, 4, 5, 6
NOT_PERMITTED, DEADLINE, BAD_SCHEME, OVERLOADED, MALFORMED = 1, 4, 5, 6, 8
HASHES = {0x0403: "-sha256", 0x0503: "-sha384", 0x0603: "-sha512"}
TLS13 = b" " * 64 + b"TLS 1.3, server CertificateVerify\0" + bytes(32)
X448 = bytes(64) + b"\x03\x00\x1e\x38" + bytes(56)


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(fields):
    return b"".join(varint(key << 3) + varint(value) if isinstance(value, int)
                    else varint(key << 3 | 2) + varint(len(value)) + value for key, value in fields.items())


def decode(data):
    """The values of each field of a protobuf message."""
    rest, fields = iter(data), {}

    def number(byte):
        return byte if byte < 128 else byte & 127 | number(next(rest)) << 7

    for byte in rest:
        key, value = number(byte), number(next(rest))
        fields.setdefault(key >> 3, []).append(bytes(next(rest) for _ in range(value)) if key & 7 else value)
    return fields


def frame(identifier, call, fields):
    message = encode({1: identifier, call: encode(fields)})
    return len(message).to_bytes(4, "big") + message


def signing(site, scheme=0x0403, message=TLS13):
    public = rig.run("openssl", "pkey", "-in", site.key, "-pubout", "-outform", "DER", text=False)
    return {2: rig.ZONE.encode(), 3: site.id.encode(), 4: hashlib.sha256(public).digest(), 5: scheme, 7: message}


class Client(socket.socket):
    def __init__(self, edge, first=PREFACE):
        super().__init__(socket.AF_UNIX)
        self.connect(str(edge.socket))
        self.settimeout(rig.WAIT_MAX_S)
        self.sendall(first)

    def read(self, count):
        data = b""
        with contextlib.suppress(ConnectionResetError):
            while len(data) < count and (more := self.recv(count - len(data))):
                data += more
        return data

    def response(self):
        """Id, kind of outcome, and its fields; None at the end of the connection."""
        if not (length := self.read(4)):
            return None
        fields = decode(self.read(int.from_bytes(length, "big")))
        identifier = fields.pop(1, [0])[0]
        [(kind, [outcome])] = fields.items()
        return identifier, kind, decode(outcome)

    def call(self, call, fields):
        self.sendall(frame(1, call, fields))
        return self.response()


class Plain(rig.Case):
    def connect(self, first=PREFACE, edge=None):
        return self.enterContext(Client(edge or self.system.holder, first))

    def assert_rejected(self, response, identifier, code, text=""):
        self.assertEqual((*response[:2], response[2].get(1)), (identifier, REJECTION, [code]), response)
        self.assertIn(text, response[2][2][0].decode())

    def test_a_far_signature_does_not_delay_later_requests(self):
        site, client = self.system.site(), self.connect(edge=self.system.remote)
        with self.system.distance(100):
            client.sendall(frame(7, SIGN, signing(site)) + frame(8, CERTIFICATES, {1: site.name.upper().encode()}))
            found, signed = client.response(), client.response()
        self.assertEqual((found[:2], signed[:2]), ((8, FOUND), (7, SIGNATURE)))
        self.assertEqual(decode(found[2][1][0])[5], [site.der])

    def test_the_list_has_the_certificates_of_each_name_and_a_change_is_reported(self):
        watcher, client = self.connect(), self.connect()
        self.assertEqual(watcher.call(WATCH, {}), (1, CHANGED, {}))
        site = self.system.upload(names=["*.plain.shop.example", "plain.shop.example"])
        while watcher.response()[2] not in ({}, {1: [b"plain.shop.example"]}):
            pass
        listed, after = [], [b""]
        while after:
            _, kind, page = client.call(LIST, {1: after[0]})
            self.assertEqual(kind, PAGE)
            listed, after = listed + page.get(1, []), page.get(2)
        for name in site.names:
            self.assertIn(client.call(CERTIFICATES, {1: name.replace("*", "a").encode()})[2][1][0], listed)

    def test_a_starting_node_catches_up_before_it_answers(self):
        edge, voter = self.system.remote, self.system.voter.child
        edge.stop(kill=True)
        site = self.system.upload(wait=False)
        edge.socket.unlink()
        voter.send_signal(signal.SIGSTOP)
        try:
            edge.start(probe="/livez")
            rig.wait_for("the socket", edge.socket.exists)
            client = self.connect(edge=edge)
            client.sendall(frame(1, CERTIFICATES, {1: site.name.encode()}))
            select.select([client], [], [], 0.3)
        finally:
            voter.send_signal(signal.SIGCONT)
        self.assertEqual([decode(found)[5] for found in client.response()[2].get(1, [])], [[site.der]])

    def test_ecdsa_takes_any_hash_in_tls_1_2_only(self):
        client = self.connect(edge=self.system.remote)
        for kind, own in ("p256", 0x0403), ("p384", 0x0503):
            site = self.system.site(kind)
            for scheme, option in HASHES.items():
                (self.dir / "signature").write_bytes(client.call(SIGN, signing(site, scheme, X448))[2][1][0])
                rig.run("openssl", "dgst", option, "-prverify", site.key, "-signature", self.dir / "signature",
                        input=X448, text=False)
                if scheme != own:
                    self.assert_rejected(client.call(SIGN, signing(site, scheme)), 1, BAD_SCHEME)

    def test_a_lying_caller_gets_the_reason(self):
        for sent, text in [(b"CNB\x02", "preface"), (PREFACE + b"\xff" * 4, "at most 32768"),
                           (PREFACE + b"\0\0\0\1\xff", "frame"), (PREFACE + frame(0, LIST, {}), "id")]:
            client = self.connect(sent)
            self.assert_rejected(client.response(), 0, MALFORMED, text)
            self.assertIsNone(client.response())
        client, request = self.connect(), signing(self.system.site())
        self.assert_rejected(client.call(99, {}), 1, MALFORMED, "call")
        self.assert_rejected(client.call(CERTIFICATES, {1: b"a b"}), 1, MALFORMED, "hostname")
        self.assert_rejected(client.call(SIGN, {**request, 7: b"a token"}), 1, BAD_SCHEME)
        self.assertEqual(client.call(SIGN, request)[1], SIGNATURE)

    def test_silent_slow_and_greedy_callers_are_closed_and_delay_nobody(self):
        site, node = self.system.site(), self.system.holder.process
        request, idle = frame(1, CERTIFICATES, {1: site.name.encode()}), self.connect()
        silent, slow, greedy = self.connect(b""), self.connect(PREFACE + request[:-1]), self.connect()
        self.assertEqual(self.connect().call(SIGN, signing(site))[1], SIGNATURE)
        before = node.memory_kib()
        with self.assertRaises(ConnectionError):
            for _ in range(1000):
                greedy.sendall(request * 1000)
        self.assertLess(node.memory_kib() - before, 32 * 1024)
        self.assertIsNone(silent.response())
        self.assert_rejected(slow.response(), 0, DEADLINE)
        self.assertEqual(idle.call(SIGN, signing(site))[1], SIGNATURE)

    @unittest.skipUnless(os.geteuid() == 0, "only root can connect as another user")
    def test_an_unlisted_user_gets_only_certificates_and_few_connections(self):
        site, edge = self.system.site(), self.system.holder
        refused = edge.metric("cinnabar_edge_local_connections_refused_total", 'user="other"')
        os.seteuid(54321)
        try:
            client, *_, above = [self.connect() for _ in range(129)]
        finally:
            os.seteuid(0)
        self.assertEqual(client.call(CERTIFICATES, {1: site.name.encode()})[1], FOUND)
        for call, fields in (SIGN, signing(site)), (LIST, {}), (WATCH, {}):
            self.assert_rejected(client.call(call, fields), 1, NOT_PERMITTED, "54321")
        self.assert_rejected(above.response(), 0, OVERLOADED, "too many connections")
        self.assertEqual(edge.metric("cinnabar_edge_local_connections_refused_total", 'user="other"'), refused + 1)
        listed = [self.connect() for _ in range(129)]
        self.assertEqual(listed[-1].call(SIGN, signing(site))[1], SIGNATURE)
