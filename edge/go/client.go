// Package cinnabar lets a crypto/tls server use the certificates and keys of its machine's edge node.
//
//	edge := cinnabar.New("/run/cinnabar/edge.sock", cinnabar.Options{})
//	defer edge.Close()
//	server.TLSConfig = edge.Configure(&tls.Config{})
//
// Flow: a handshake looks up its server name in a cache, or requests the certificates from the node. Their private keys
// send the unhashed message to the node, which signs it. All requests share one connection with the plain protocol
// (docs/formats.md).
//
// Invariant: this process never has a customer's key. Every wait ends with the handshake's context or with the timeout,
// and no bytes from the socket cause a panic.
package cinnabar

import (
	"bufio"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"sync"
	"time"
)

const (
	timeoutDefault    = 10 * time.Second
	cacheBytesDefault = 64 << 20
	// Pause before the next connection, or after a rejection of the connection or its watch.
	reconnectPause = 50 * time.Millisecond
	rejectionPause = time.Second
	// Requests that wait for the writer; further callers wait for a place.
	queueMax = 256
	// The id of a connection's watch. Other requests have higher ids.
	watchID = 1
)

// Options are the settings of a Client. A zero field has its default.
type Options struct {
	// Timeout limits each request, including the wait for a node that restarts. The default is 10 s.
	Timeout time.Duration
	// CacheBytes limits the approximate memory for names and their certificates. The default is 64 MiB.
	CacheBytes int
}

// A Client is a connection to an edge node, and a cache of its certificates. It is safe for concurrent use.
type Client struct {
	socket  string
	timeout time.Duration
	cache   *cache
	life    context.Context
	stop    context.CancelFunc
	// Has the ticket keys that never leave this process.
	ownTickets tls.Config

	mu        sync.Mutex
	link      *link         // nil between connections
	connected chan struct{} // closed when link is set
	lastError error         // why there is no link
	lastID    uint64
	open      map[uint64]chan<- response
}

// A link is one connection.
type link struct {
	queue  chan []byte
	broken chan struct{}
}

// New returns a client for the node at this Unix socket, which need not run yet. It connects in the background, and
// again whenever the connection ends.
func New(socket string, options Options) *Client {
	c := &Client{
		socket:    socket,
		timeout:   cmp.Or(options.Timeout, timeoutDefault),
		cache:     newCache(cmp.Or(options.CacheBytes, cacheBytesDefault)),
		connected: make(chan struct{}),
		lastID:    watchID,
		open:      map[uint64]chan<- response{},
	}
	c.life, c.stop = context.WithCancel(context.Background())
	go c.run()
	return c
}

// Close ends the connection. Open and later requests fail with net.ErrClosed.
func (c *Client) Close() error {
	c.stop()
	return nil
}

func (c *Client) run() {
	for {
		err := c.connect()
		c.cache.disable()
		c.mu.Lock()
		if c.link != nil {
			close(c.link.broken)
			c.link, c.connected = nil, make(chan struct{})
		}
		c.lastError = err
		c.mu.Unlock()
		pause := reconnectPause
		if _, ok := errors.AsType[*Rejection](err); ok {
			pause = rejectionPause
		}
		select {
		case <-time.After(pause):
		case <-c.life.Done():
			return
		}
	}
}

// connect serves one connection, and returns the reason for its end.
func (c *Client) connect() error {
	conn, err := new(net.Dialer).DialContext(c.life, "unix", c.socket)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(c.life, func() { conn.Close() })()
	l := &link{queue: make(chan []byte, queueMax), broken: make(chan struct{})}
	watch := frame(watchID, callWatch, nil)
	l.queue <- append([]byte(preface), watch...)
	go l.write(conn, c.timeout)
	c.mu.Lock()
	c.link = l
	close(c.connected)
	c.mu.Unlock()
	for reader := bufio.NewReader(conn); ; {
		r, err := readResponse(reader)
		switch {
		case err != nil:
			return err
		case r.id == 0 && r.rejection != nil:
			return r.rejection
		case r.id == watchID && r.rejection != nil:
			c.cache.disable()
			time.AfterFunc(rejectionPause, func() { l.send(c.life, watch) })
		case r.id == watchID && r.outcome == outcomeChanged:
			c.cache.changed(string(r.body.bytes(1)))
		default:
			c.mu.Lock()
			if caller, ok := c.open[r.id]; ok {
				delete(c.open, r.id)
				caller <- r
			}
			c.mu.Unlock()
		}
	}
}

// write sends the queued frames, so that no caller waits in a system call for a node that does not read.
func (l *link) write(conn net.Conn, timeout time.Duration) {
	for {
		select {
		case <-l.broken:
			return
		case first := <-l.queue:
			frames := net.Buffers{first}
			for range len(l.queue) {
				frames = append(frames, <-l.queue)
			}
			conn.SetWriteDeadline(time.Now().Add(timeout))
			if _, err := frames.WriteTo(conn); err != nil {
				// The reader may still find the node's reason.
				conn.SetReadDeadline(time.Now().Add(reconnectPause))
				return
			}
		}
	}
}

func (l *link) send(ctx context.Context, frame []byte) {
	select {
	case l.queue <- frame:
	case <-l.broken:
	case <-ctx.Done():
	}
}

// call sends a request, and sends it again on the next connection until there is a response. The function request gets
// the remaining time.
func (c *Client) call(ctx context.Context, call, outcome uint64, request func(time.Duration) []byte) (message, error) {
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	deadline, _ := ctx.Deadline()
	responses := make(chan response, 1)
	c.mu.Lock()
	c.lastID++
	id := c.lastID
	c.open[id] = responses
	c.mu.Unlock()
	defer func() {
		c.mu.Lock()
		delete(c.open, id)
		c.mu.Unlock()
	}()
	for {
		c.mu.Lock()
		l, again := c.link, c.connected
		c.mu.Unlock()
		if l != nil {
			l.send(ctx, frame(id, call, request(time.Until(deadline))))
			again = l.broken
		}
		select {
		case <-again:
		case r := <-responses:
			if r.rejection != nil {
				return nil, r.rejection
			} else if r.outcome != outcome {
				return nil, errMalformed
			}
			return r.body, nil
		case <-c.life.Done():
			return nil, net.ErrClosed
		case <-ctx.Done():
			return nil, c.unanswered(ctx.Err())
		}
	}
}

func (c *Client) unanswered(cause error) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.link == nil && c.lastError != nil {
		return fmt.Errorf("no connection to the edge node at %s: %w (%w)", c.socket, c.lastError, cause)
	}
	return fmt.Errorf("the edge node at %s has not answered: %w", c.socket, cause)
}
