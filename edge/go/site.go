// The certificates that serve a name, and their keys, which sign through the edge node.

package cinnabar

import (
	"context"
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rsa"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"
)

const (
	// RFC 1035 section 2.3.4.
	nameBytesMax = 253
	// Longest message that the node takes.
	messageBytesMax = 16 << 10
	// The node gets this much less time than the caller has, so that its reason for a failure arrives.
	reasonTime = 50 * time.Millisecond
	// Approximate memory of a parsed certificate without its bytes.
	leafBytes = 4096
)

// A site is immutable. It has no keys if nothing serves the name.
type site struct {
	keys          []*key // the preferred one first
	id            [sha256.Size]byte
	minVersion    uint16
	sharesTickets bool
	bytes         int
}

type key struct {
	zone, id    string
	spkiSHA256  []byte
	certificate tls.Certificate // without a PrivateKey
}

func (c *Client) site(ctx context.Context, name string) (*site, error) {
	if !isName(name) {
		return &site{}, nil
	}
	name = strings.ToLower(name)
	s, requested := c.cache.get(name, time.Now())
	if s != nil {
		return s, nil
	}
	answer, err := c.certificates(ctx, appendBytes(nil, 1, name))
	if err == nil {
		s, err = parseSite(answer)
	}
	if err != nil {
		return nil, fmt.Errorf("cinnabar: certificates of %q: %w", name, err)
	}
	c.cache.put(name, s, requested)
	return s, nil
}

// isName protects the shared connection from a visitor: a request that is too long, or has invalid UTF-8, may end it.
func isName(name string) bool {
	return name != "" && len(name) <= nameBytesMax && !strings.ContainsFunc(name, func(r rune) bool { return r > '~' })
}

// certificates sends a CertificatesRequest. The answer is empty if the name is no host name.
func (c *Client) certificates(ctx context.Context, request []byte) (message, error) {
	answer, err := c.call(ctx, callCertificates, outcomeCertificates, func(time.Duration) []byte { return request })
	if rejection, ok := err.(*Rejection); ok && rejection.Code == "malformed" {
		return nil, nil
	}
	return answer, err
}

func parseSite(answer message) (*site, error) {
	s := &site{sharesTickets: true}
	var all []byte
	for _, encoded := range answer.repeated(1) {
		m, err := parse(encoded)
		if err != nil {
			return nil, err
		}
		k, err := parseKey(m)
		if err != nil {
			return nil, fmt.Errorf("certificate %s: %w", m.bytes(2), err)
		}
		// Elliptic keys sign faster.
		if k.certificate.Leaf.PublicKeyAlgorithm == x509.RSA {
			s.keys = append(s.keys, k)
		} else {
			s.keys = slices.Insert(s.keys, 0, k)
		}
		s.minVersion = max(s.minVersion, uint16(m.number(9)))
		s.sharesTickets = s.sharesTickets && m.number(25) != 0
		s.bytes += len(encoded) + leafBytes
		all = appendBytes(all, 1, encoded)
	}
	s.id = sha256.Sum256(all)
	return s, nil
}

func parseKey(m message) (*key, error) {
	chain := m.repeated(5)
	if len(chain) == 0 {
		return nil, errMalformed
	}
	leaf, err := x509.ParseCertificate(chain[0])
	if err != nil {
		return nil, err
	}
	// Without this list, crypto/tls would sign with any hash that a client of TLS 1.2 prefers.
	var schemes []tls.SignatureScheme
	switch public := leaf.PublicKey.(type) {
	case *rsa.PublicKey:
		schemes = []tls.SignatureScheme{
			tls.PSSWithSHA256, tls.PSSWithSHA384, tls.PSSWithSHA512,
			tls.PKCS1WithSHA256, tls.PKCS1WithSHA384, tls.PKCS1WithSHA512,
		}
	case *ecdsa.PublicKey:
		schemes = []tls.SignatureScheme{tls.ECDSAWithP256AndSHA256}
		if public.Curve == elliptic.P384() {
			schemes[0] = tls.ECDSAWithP384AndSHA384
		}
	case ed25519.PublicKey:
		schemes = []tls.SignatureScheme{tls.Ed25519}
	default:
		return nil, errors.New("an unknown kind of key; upgrade this package")
	}
	certificate := tls.Certificate{Certificate: chain, Leaf: leaf, SupportedSignatureAlgorithms: schemes}
	return &key{string(m.bytes(1)), string(m.bytes(2)), m.bytes(6), certificate}, nil
}

// choose returns the first certificate that the client supports. If there is none, crypto/tls refuses the one that is
// returned, with the right alert.
func (s *site) choose(c *Client, hello *tls.ClientHelloInfo) *tls.Certificate {
	var certificate tls.Certificate
	for _, k := range s.keys {
		certificate = k.certificate
		certificate.PrivateKey = &signer{k, c, handshakeContext(hello)}
		if len(s.keys) == 1 || hello.SupportsCertificate(&certificate) == nil {
			break
		}
	}
	return &certificate
}

// A signer belongs to one handshake, because crypto.MessageSigner takes no context.
type signer struct {
	*key
	client *Client
	ctx    context.Context
}

var _ crypto.MessageSigner = (*signer)(nil)

func (s *signer) Public() crypto.PublicKey { return s.certificate.Leaf.PublicKey }

func (s *signer) Sign(io.Reader, []byte, crypto.SignerOpts) ([]byte, error) {
	return nil, errors.New("cinnabar: the edge node signs no digest, only the handshakes of TLS 1.2 and 1.3")
}

func (s *signer) SignMessage(_ io.Reader, message []byte, options crypto.SignerOpts) ([]byte, error) {
	scheme := s.scheme(options)
	if !slices.Contains(s.certificate.SupportedSignatureAlgorithms, scheme) || len(message) > messageBytesMax {
		return nil, fmt.Errorf("cinnabar: certificate %s cannot sign this message with %v", s.id, options.HashFunc())
	}
	request := appendBytes(appendBytes(appendBytes(nil, 2, s.zone), 3, s.id), 4, s.spkiSHA256)
	request = appendBytes(appendNumber(request, 5, uint64(scheme)), 7, message)
	answer, err := s.client.call(s.ctx, callSign, outcomeSignature, func(left time.Duration) []byte {
		return appendNumber(request, 8, uint64(max((left-reasonTime).Milliseconds(), 1)))
	})
	if err != nil {
		return nil, fmt.Errorf("cinnabar: no signature for certificate %s: %w", s.id, err)
	}
	return answer.bytes(1), nil
}

// scheme returns the number in TLS, RFC 8446 section 4.2.3; 0 for an unknown hash.
func (s *signer) scheme(options crypto.SignerOpts) tls.SignatureScheme {
	hash := slices.Index([]crypto.Hash{crypto.SHA256, crypto.SHA384, crypto.SHA512}, options.HashFunc())
	_, isPSS := options.(*rsa.PSSOptions)
	switch algorithm := s.certificate.Leaf.PublicKeyAlgorithm; {
	case algorithm == x509.Ed25519 && options.HashFunc() == 0:
		return tls.Ed25519
	case hash < 0:
		return 0
	case algorithm == x509.ECDSA:
		return tls.ECDSAWithP256AndSHA256 + tls.SignatureScheme(hash)<<8
	case isPSS:
		return tls.PSSWithSHA256 + tls.SignatureScheme(hash)
	default:
		return tls.PKCS1WithSHA256 + tls.SignatureScheme(hash)<<8
	}
}
