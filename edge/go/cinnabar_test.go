// What a real edge node does not do on request: lies, races and challenges. tests/servers/test_go.py has the rest.

package cinnabar

import (
	"bytes"
	"context"
	"crypto/tls"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// fake returns a client of a node that answers each request, except the watch, with the function's bytes.
func fake(t *testing.T, answer func(id uint64, request message) []byte) *Client {
	listener, err := net.Listen("unix", filepath.Join(t.TempDir(), "s"))
	if err != nil {
		t.Fatal(err)
	}
	serve := func(conn net.Conn) {
		defer conn.Close()
		io.CopyN(io.Discard, conn, int64(len(preface)))
		conn.Write(frame(watchID, outcomeChanged, nil))
		// A request has the form of a response.
		for r, err := readResponse(conn); err == nil; r, err = readResponse(conn) {
			if r.id != watchID {
				conn.Write(answer(r.id, r.body))
			}
		}
	}
	go func() {
		for conn, err := listener.Accept(); err == nil; conn, err = listener.Accept() {
			go serve(conn)
		}
	}()
	client := New(listener.Addr().String(), Options{Timeout: time.Minute})
	t.Cleanup(func() { client.Close(); listener.Close() })
	return client
}

func FuzzResponse(f *testing.F) {
	valid := frame(2, outcomeCertificates, appendBytes(nil, 1, appendBytes(appendNumber(nil, 9, 772), 5, "DER")))[4:]
	for at := range valid {
		for _, value := range []byte{0, 1, 5, 0x7f, 0x80, 0xff} {
			f.Add(append(append(valid[:at:at], value), valid[at+1:]...))
		}
		f.Add(valid[:at])
	}
	f.Add(binary.AppendUvarint([]byte{0x12}, 1<<64-1))
	f.Fuzz(func(t *testing.T, b []byte) {
		r, _ := readResponse(bytes.NewReader(append(binary.BigEndian.AppendUint32(nil, uint32(len(b))), b...)))
		parseSite(r.body)
	})
}

func TestARequestSurvivesGarbageAndStrayResponses(t *testing.T) {
	var calls atomic.Int32
	client := fake(t, func(id uint64, _ message) []byte {
		if calls.Add(1) == 1 {
			return []byte{0xff, 0xff, 0xff, 0xff}
		}
		answer := frame(id, outcomeCertificates, appendNumber(nil, 1000, 1))
		return bytes.Join([][]byte{frame(id+7, outcomeSignature, nil), answer, answer, answer}, nil)
	})
	for _, name := range []string{"a.example", "b.example", strings.Repeat("a", 60000), "\xff.example", ""} {
		if found, err := client.GetCertificate(&tls.ClientHelloInfo{ServerName: name}); found != nil || err != nil {
			t.Fatal(found, err)
		}
	}
	if calls.Load() != 3 {
		t.Fatal("names that the node cannot decode must not be sent; requests:", calls.Load())
	}
}

func TestARequestEndsWithItsContext(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	client := fake(t, func(uint64, message) []byte { cancel(); return nil })
	if _, err := client.site(ctx, "a.example"); !errors.Is(err, context.Canceled) || len(client.open) != 0 {
		t.Fatal(err, client.open)
	}
}

func TestAnAnswerEndsWithEveryNoticeThatConcernsIt(t *testing.T) {
	const name = "a.shop.example"
	c, now, served := newCache(1<<20), time.Now(), &site{keys: []*key{{id: "17"}}}
	fill := func(s *site, meanwhile func()) *site {
		_, requested := c.get("uncached", now)
		meanwhile()
		c.put(name, s, requested)
		found, _ := c.get(name, now)
		return found
	}
	if fill(served, func() {}) != nil {
		t.Error("cached without a watch")
	}
	for _, notice := range []string{"", name, "*.shop.example", "17"} {
		if fill(served, func() { c.changed(notice) }) != nil {
			t.Errorf("the notice %q came before the response, and was lost", notice)
		}
		if fill(served, func() {}) == nil || fill(&site{}, func() {}) == nil {
			t.Error("not cached")
		}
	}
	if found, _ := c.get(name, now.Add(answerAgeMax)); found != nil {
		t.Error("cached for too long")
	}
	for n := range 10_000 {
		c.put(fmt.Sprint(n), served, stamp{})
	}
	if len(c.entries) > c.bytesMax/entryBytes {
		t.Error("entries:", len(c.entries))
	}
}

func TestOnlyAValidationSeesTheChallenge(t *testing.T) {
	digest := bytes.Repeat([]byte{7}, 32)
	client := fake(t, func(id uint64, request message) []byte {
		return frame(id, outcomeCertificates, appendBytes(nil, 55, digest[:32*request.number(55)]))
	})
	shows := func(ours []string, theirs ...string) bool {
		near, far := net.Pipe()
		defer near.Close()
		go tls.Server(far, client.Configure(&tls.Config{NextProtos: ours})).Handshake()
		conn := tls.Client(near, &tls.Config{ServerName: "a.example", NextProtos: theirs, InsecureSkipVerify: true})
		if conn.Handshake() != nil {
			return false
		}
		state := conn.ConnectionState()
		return state.NegotiatedProtocol == ACME && bytes.Contains(state.PeerCertificates[0].Raw, digest)
	}
	if !shows([]string{ACME}, ACME) || shows([]string{ACME}, ACME, "h2") || shows(nil, ACME) {
		t.Fail()
	}
}
