// The callbacks of a tls.Config.
//
// Invariant: a ticket resumes only for its server name, and only while the same certificates serve that name.

package cinnabar

import (
	"bytes"
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/asn1"
	"fmt"
	"slices"
	"strings"
	"time"
)

// ACME is the application protocol of the challenge tls-alpn-01, RFC 8737. If NextProtos has it, [Client.Configure]
// answers the challenges of the authority's orders. The server must close connections that negotiate it, as net/http
// does: they have no client certificate.
const ACME = "acme-tls/1"

// GetCertificate is for the field of tls.Config with this name. It returns nil if nothing serves the name. Prefer
// [Client.Configure]: with only this callback, sessions are resumed after their certificate was deleted.
func (c *Client) GetCertificate(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
	s, err := c.site(handshakeContext(hello), hello.ServerName)
	if err != nil || len(s.keys) == 0 {
		return nil, err
	}
	return s.choose(c, hello), nil
}

// Configure sets config.GetConfigForClient, and returns config. Each handshake then gets its site's certificates and
// minimum version, and tickets that are bound to them.
//
// All other settings apply as before, also those from an earlier GetConfigForClient. Names in config.Certificates are
// served without the edge node; config.GetCertificate gets the names that the node does not serve.
func (c *Client) Configure(config *tls.Config) *tls.Config {
	earlier := config.GetConfigForClient
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		base := config
		if earlier != nil {
			if chosen, err := earlier(hello); err != nil {
				return nil, err
			} else if chosen != nil {
				base = chosen
			}
		}
		return c.forClient(hello, base.Clone(), config)
	}
	return config
}

// forClient changes the settings of one handshake. The ticket keys are those of the server's config.
func (c *Client) forClient(hello *tls.ClientHelloInfo, config, server *tls.Config) (*tls.Config, error) {
	if at := slices.Index(config.NextProtos, ACME); at >= 0 {
		if slices.Equal(hello.SupportedProtos, []string{ACME}) {
			if answer, err := c.challenge(hello); answer != nil || err != nil {
				return answer, err
			}
		}
		config.NextProtos = slices.Concat(config.NextProtos[:at], config.NextProtos[at+1:])
	}
	s := &site{}
	isOwn := func(own tls.Certificate) bool { return hello.SupportsCertificate(&own) == nil }
	if !slices.ContainsFunc(config.Certificates, isOwn) {
		var err error
		if s, err = c.site(handshakeContext(hello), hello.ServerName); err != nil {
			return nil, err
		}
	}
	if len(s.keys) > 0 {
		config.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
			return s.choose(c, hello), nil
		}
		config.MinVersion = max(config.MinVersion, s.minVersion, tls.VersionTLS12)
		avoidX25519(hello, config)
		if !s.sharesTickets {
			config.WrapSession, config.UnwrapSession, server = nil, nil, &c.ownTickets
		}
	}
	// Also without a site: crypto/tls resumes a session of TLS 1.3 before it looks for a certificate.
	binding := sha256.Sum256(slices.Concat(s.id[:], []byte(strings.ToLower(hello.ServerName))))
	bindTickets(config, server, binding[:])
	return config, nil
}

// avoidX25519 gives a client of TLS 1.2 another group if it has P-256. With X25519, 1 in 22,000 messages looks like
// ASN.1, and the node refuses it (docs/adr/0019-handshakes-only.md).
func avoidX25519(hello *tls.ClientHelloInfo, config *tls.Config) {
	if slices.Contains(hello.SupportedVersions, tls.VersionTLS13) && config.MaxVersion != tls.VersionTLS12 {
		return
	}
	groups := slices.Clone(config.CurvePreferences)
	if len(groups) == 0 {
		groups = []tls.CurveID{tls.CurveP256, tls.CurveP384}
	}
	if slices.Contains(groups, tls.CurveP256) && slices.Contains(hello.SupportedCurves, tls.CurveP256) {
		config.CurvePreferences = slices.DeleteFunc(groups, func(group tls.CurveID) bool { return group == tls.X25519 })
	}
}

func bindTickets(config, keys *tls.Config, binding []byte) {
	wrap, unwrap := config.WrapSession, config.UnwrapSession
	if wrap == nil {
		wrap = keys.EncryptTicket
	}
	if unwrap == nil {
		unwrap = keys.DecryptTicket
	}
	config.WrapSession = func(state tls.ConnectionState, session *tls.SessionState) ([]byte, error) {
		session.Extra = append(session.Extra, binding)
		return wrap(state, session)
	}
	config.UnwrapSession = func(ticket []byte, state tls.ConnectionState) (*tls.SessionState, error) {
		session, err := unwrap(ticket, state)
		isBinding := func(extra []byte) bool { return bytes.Equal(extra, binding) }
		if session == nil || !slices.ContainsFunc(session.Extra, isBinding) {
			return nil, err
		}
		return session, err
	}
}

// challenge returns the settings that answer the name's challenge with a new key; nil if it has none.
func (c *Client) challenge(hello *tls.ClientHelloInfo) (*tls.Config, error) {
	name := hello.ServerName
	if !isName(name) {
		return nil, nil
	}
	answer, err := c.certificates(handshakeContext(hello), appendNumber(appendBytes(nil, 1, name), 55, 1))
	if err != nil {
		return nil, fmt.Errorf("cinnabar: ACME challenge of %q: %w", name, err)
	}
	digest := answer.bytes(55)
	if len(digest) != sha256.Size {
		return nil, nil
	}
	private, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	identifier := pkix.Extension{
		Id:       asn1.ObjectIdentifier{1, 3, 6, 1, 5, 5, 7, 1, 31},
		Critical: true,
		Value:    append([]byte{asn1.TagOctetString, sha256.Size}, digest...),
	}
	template := &x509.Certificate{
		DNSNames:        []string{name},
		NotBefore:       time.Now().Add(-time.Hour),
		NotAfter:        time.Now().Add(time.Hour),
		ExtraExtensions: []pkix.Extension{identifier},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, private.Public(), private)
	if err != nil {
		return nil, err
	}
	shown := []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: private}}
	return &tls.Config{Certificates: shown, NextProtos: []string{ACME}, SessionTicketsDisabled: true}, nil
}

// handshakeContext also takes a ClientHelloInfo that does not come from crypto/tls.
func handshakeContext(hello *tls.ClientHelloInfo) context.Context {
	if ctx := hello.Context(); ctx != nil {
		return ctx
	}
	return context.Background()
}
