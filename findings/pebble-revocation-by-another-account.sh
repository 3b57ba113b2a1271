#!/usr/bin/env bash
# RFC 8555, 7.6 requires a CA to accept a revocation from an account that holds authorizations for all names of the
# certificate. Pebble, the test CA of Let's Encrypt, refuses it: only the account that ordered the certificate may.
#
# Seen with Pebble 2.4.0+ds1-2+b4 (Debian) and the client acme 2.11.0:
#   another account with a valid authorization: unauthorized
#   the ordering account: revoked
#
# Cinnabar has a new account after each restart. `cert former` shows such a refusal as `failed` (docs/requests.md).
set -euo pipefail
work=$(mktemp -d)
trap 'kill ${pebble-} 2>/dev/null; rm -rf "$work"' EXIT
cd "$work"
apt-get download -qq pebble=2.4.0+ds1-2+b4 2>/dev/null
dpkg -x pebble_*.deb .
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check acme==2.11.0 josepy==1.14.0 pyOpenSSL==24.2.1
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem -out cert.pem -subj /CN=localhost \
    -addext subjectAltName=DNS:localhost 2>/dev/null
echo '{"pebble": {"listenAddress": "127.0.0.1:14731", "certificate": "cert.pem", "privateKey": "key.pem"}}' >pebble.json
PEBBLE_VA_ALWAYS_VALID=1 PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 usr/bin/pebble -config pebble.json >log 2>&1 &
pebble=$!
until grep -qs "ACME directory available" log; do kill -0 $pebble && sleep 0.2; done
sleep 0.5

seen=$(venv/bin/python -W ignore - <<'PYTHON'
import josepy
from acme import client, crypto_util, messages
from cryptography.hazmat.primitives.asymmetric import rsa
from OpenSSL import crypto


def account_with_certificate():
    key = josepy.JWKRSA(key=rsa.generate_private_key(65537, 2048))
    net = client.ClientNetwork(key, verify_ssl="cert.pem")
    acme = client.ClientV2(client.ClientV2.get_directory("https://localhost:14731/dir", net), net)
    acme.new_account(messages.NewRegistration.from_data(terms_of_service_agreed=True))
    order = acme.new_order(crypto_util.make_csr(open("key.pem", "rb").read(), ["shop.example"]))
    challenge = next(one for one in order.authorizations[0].body.challenges if one.typ == "http-01")
    acme.answer_challenge(challenge, challenge.response(key))
    chain = acme.poll_and_finalize(order).fullchain_pem
    return acme, josepy.ComparableX509(crypto.load_certificate(crypto.FILETYPE_PEM, chain.encode()))


(owner, certificate), (other, _) = account_with_certificate(), account_with_certificate()
for name, acme in [("another account with a valid authorization", other), ("the ordering account", owner)]:
    try:
        acme.revoke(certificate, 4)
        print(f"{name}: revoked")
    except messages.Error as error:
        print(f"{name}: {error.code}")
PYTHON
)
echo "$seen"
[ "$seen" = "another account with a valid authorization: unauthorized
the ordering account: revoked" ] || { echo "the behaviour has changed" >&2; exit 1; }
