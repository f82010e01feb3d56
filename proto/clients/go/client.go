package norikv

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"net"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/metadata"
)

// Client is a client for one cluster. It is safe for concurrent use.
type Client struct {
	endpoints      []string
	tls            *TLS
	token          string
	timeout        time.Duration
	attemptTimeout time.Duration
	metadata       metadata.MD

	// now reads a monotonic clock that advances while the machine is suspended.
	now         func() time.Duration
	clusterTime atomic.Pointer[timeReading]
	// keySequence starts at a random value, and is incremented for each generated idempotency key.
	keySequence atomic.Uint64

	// ctx ends when the client is closed.
	ctx        context.Context
	cancel     context.CancelFunc
	goroutines sync.WaitGroup

	// mu guards the fields below and the mutable state of all connections.
	mu sync.Mutex
	// current is nil before the first call and after a failover.
	current *conn
	// next is the index of the endpoint for the next connection.
	next int
	// lockQueues has the locks that have waiters, by key.
	lockQueues map[string]*lockQueue
}

// A ClientOption configures a [Client].
type ClientOption func(*Client)

// WithTLS makes the client connect with TLS.
func WithTLS(config TLS) ClientOption {
	return func(c *Client) { c.tls = &config }
}

// WithToken authenticates the client with a bearer token. Surrounding white space and a byte order
// mark are ignored.
func WithToken(token string) ClientOption {
	return func(c *Client) { c.token = strings.TrimSpace(strings.TrimPrefix(token, byteOrderMark)) }
}

// WithTimeout sets how long a call is retried if its context has no deadline. The default is 30
// seconds.
func WithTimeout(timeout time.Duration) ClientOption {
	return func(c *Client) { c.timeout = timeout }
}

// WithAttemptTimeout sets the gRPC deadline of one attempt. The default is five seconds.
func WithAttemptTimeout(timeout time.Duration) ClientOption {
	return func(c *Client) { c.attemptTimeout = timeout }
}

// New returns a client for the gateways at the given addresses, which have the form host:port. An
// element may contain several addresses separated by commas. New validates the options, but does
// not connect until the first call. The client starts with a random endpoint, so that clients spread
// over the gateways.
func New(endpoints []string, opts ...ClientOption) (*Client, error) {
	c := &Client{
		timeout:        30 * time.Second,
		attemptTimeout: 5 * time.Second,
		now:            uptime,
		lockQueues:     map[string]*lockQueue{},
	}
	for _, list := range endpoints {
		for _, endpoint := range strings.Split(list, ",") {
			c.endpoints = append(c.endpoints, strings.TrimSpace(endpoint))
		}
	}
	for _, opt := range opts {
		opt(c)
	}
	if err := c.validate(); err != nil {
		return nil, err
	}
	c.next = int(random() % uint64(len(c.endpoints)))
	var seed [8]byte
	if _, err := rand.Read(seed[:]); err != nil {
		return nil, err
	}
	c.keySequence.Store(binary.BigEndian.Uint64(seed[:]))
	if c.token != "" {
		c.metadata = metadata.Pairs("authorization", "Bearer "+c.token)
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	return c, nil
}

func (c *Client) validate() error {
	if len(c.endpoints) == 0 {
		return invalidf("at least one endpoint is required")
	}
	for _, endpoint := range c.endpoints {
		host, port, _ := net.SplitHostPort(endpoint)
		if _, err := strconv.ParseUint(port, 10, 16); err != nil || host == "" ||
			strings.ContainsAny(host, "/ ") {
			return invalidf("invalid endpoint %q; expected host:port without a scheme, such as "+
				"127.0.0.1:7447", endpoint)
		}
	}
	if c.timeout <= 0 || c.attemptTimeout <= 0 {
		return invalidf("timeouts must be positive")
	}
	if strings.IndexFunc(c.token, func(r rune) bool { return r < ' ' || r > '~' }) >= 0 {
		return invalidf("the token must be one line of printable ASCII characters; " +
			"a token file must be saved as UTF-8, not as UTF-16")
	}
	if c.tls != nil {
		if _, err := c.tls.load(); err != nil {
			return invalidf("invalid TLS settings: %v", err)
		}
	}
	return nil
}

// Close closes the connections, and waits for the client's goroutines to exit. Calls and watches in
// progress fail with [ErrClosed]. Locks and keep-alive keys are not deleted, and expire.
func (c *Client) Close() error {
	c.mu.Lock()
	c.cancel()
	c.mu.Unlock()
	c.goroutines.Wait()
	return nil
}

// spawn runs each function in a goroutine that Close waits for.
func (c *Client) spawn(functions ...func()) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return ErrClosed
	}
	for _, f := range functions {
		c.spawnLocked(f)
	}
	return nil
}

func (c *Client) spawnLocked(f func()) {
	c.goroutines.Add(1)
	go func() {
		defer c.goroutines.Done()
		f()
	}()
}
