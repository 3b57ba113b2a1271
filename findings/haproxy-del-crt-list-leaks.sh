#!/usr/bin/env bash
# HAProxy 2.6.12 (Debian 12): `del ssl crt-list` does not free all memory of the line. So the process grows each time
# a line is deleted and added again. Replacing the content of the same certificate costs almost nothing.
#
# Seen:
#   set and commit ssl cert: 0.2 KiB each time
#   del and add ssl crt-list: 13.3 KiB each time
#
# So `cinnabar sync` keeps a certificate's lines at a renewal: cli/src/commands/sync/haproxy.rs.
set -euo pipefail
work=$(mktemp -d)
trap 'kill ${server-} 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
apt-get -qq download haproxy=2.6.12-1+deb12u4 liblua5.3-0 libopentracing-c-wrapper0 libopentracing1 2>/dev/null
for package in *.deb; do dpkg-deb -x "$package" root; done
for name in a b; do
    openssl req -x509 -newkey rsa:2048 -noenc -subj "/CN=$name" -keyout - >"$name.pem" 2>/dev/null
done
printf 'a.pem a\nb.pem b\n' >list
cat >haproxy.cfg <<CFG
global
    maxconn 10
    nbthread 1
    stats socket $work/api level admin
frontend visitors
    timeout client 1s
    bind $work/tls ssl crt-list list strict-sni
CFG
LD_LIBRARY_PATH=$(echo root/usr/lib/*-linux-gnu) root/usr/sbin/haproxy -db -f haproxy.cfg &
server=$!
for _ in {1..100}; do [ -S api ] || sleep 0.1; done

python3 - "$server" <<'PYTHON'
import re, socket, sys

def ask(command, expected):
    with socket.socket(socket.AF_UNIX) as api:
        api.connect("api")
        api.sendall(f"{command}\n".encode())
        response = api.makefile().read()
    assert expected in response, response

def replace_content():
    ask(f"set ssl cert b.pem <<\n{open('b.pem').read()}", "Transaction created")
    ask("commit ssl cert b.pem", "Success!")

def replace_line():
    ask("del ssl crt-list list b.pem", "deleted in crtlist")
    ask("add ssl crt-list list <<\nb.pem b\n", "Success!")

def kib_after(rounds, action):
    for _ in range(rounds):
        action()
    return int(re.search(r"RssAnon:\s*(\d+)", open(f"/proc/{sys.argv[1]}/status").read())[1])

def growth(name, action):
    before = kib_after(50, action)
    kib = (kib_after(500, action) - before) / 500
    print(f"{name}: {kib:.1f} KiB each time")
    return kib

content, line = growth("set and commit ssl cert", replace_content), growth("del and add ssl crt-list", replace_line)
if not (content < 1 and line > 3):
    sys.exit("the behaviour has changed")
PYTHON
