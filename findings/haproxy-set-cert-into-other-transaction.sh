#!/usr/bin/env bash
# HAProxy 2.6.12 (Debian 12): while a transaction for the certificate A is open, `set ssl cert B` is not refused. Its
# payload goes into the transaction of A, so `commit ssl cert A` installs B's certificate under A's name.
#
# Seen:
#   set ssl cert b.pem: Transaction updated for certificate a.pem!
#   a.pem after its commit: Subject: /CN=b
#
# `cinnabar sync` waits while another client has a transaction: cli/src/commands/sync/haproxy.rs.
set -euo pipefail
work=$(mktemp -d)
trap 'kill ${server-} 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download haproxy=2.6.12-1+deb12u3 liblua5.3-0 libopentracing-c-wrapper0 libopentracing1 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done
for name in a b; do
    openssl req -x509 -newkey rsa:2048 -noenc -subj "/CN=$name" -keyout - >"$name.pem" 2>/dev/null
done
cat >haproxy.cfg <<CFG
global
    maxconn 10
    stats socket $work/api level admin
frontend visitors
    timeout client 1s
    bind $work/tls ssl crt a.pem crt b.pem
CFG
LD_LIBRARY_PATH=$(echo root/usr/lib/*-linux-gnu) root/usr/sbin/haproxy -db -f haproxy.cfg &
server=$!
for _ in {1..100}; do [ -S api ] || sleep 0.1; done

ask() {
    python3 -c 'import socket, sys
api = socket.socket(socket.AF_UNIX)
api.connect("api")
api.sendall(sys.argv[1].encode() + (b"\n\n" if "<<" in sys.argv[1] else b"\n"))
print(api.makefile().read().strip())' "$1"
}
ask "set ssl cert a.pem <<"$'\n'"$(cat a.pem)" >/dev/null
second=$(ask "set ssl cert b.pem <<"$'\n'"$(cat b.pem)")
ask "commit ssl cert a.pem" >/dev/null
subject=$(ask "show ssl cert a.pem" | grep ^Subject:)
echo "set ssl cert b.pem: $second"
echo "a.pem after its commit: $subject"
[[ $second = "Transaction updated for certificate a.pem!" && $subject = "Subject: /CN=b" ]] ||
    { echo "the behaviour has changed" >&2; exit 1; }
