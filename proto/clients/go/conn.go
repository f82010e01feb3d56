package norikv

import (
	"context"
	"errors"
	"io"
	"math"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

const (
	service = "/norikv.v1.Kv/"

	heartbeatInterval = 500 * time.Millisecond
	heartbeatMs       = uint32(heartbeatInterval / time.Millisecond)
	silenceLimit      = 2 * time.Second
	idleLimit         = 10 * time.Second
	monitorInterval   = 100 * time.Millisecond
)

var bidirectional = grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// conn is a connection to one endpoint.
type conn struct {
	client *Client
	// endpoint is an index into client.endpoints.
	endpoint int
	grpc     *grpc.ClientConn

	// ctx has the client's metadata, and ends when the connection is closed.
	ctx   context.Context
	close context.CancelFunc

	// messages counts the messages received from the gateway.
	messages atomic.Uint64
	// patient counts the attempts that extend the silence limit.
	patient atomic.Int32
	// silent is set if the connection was closed because of silence.
	silent atomic.Bool
	// rejection is the reason why the latest TLS handshake was rejected.
	rejection atomic.Pointer[error]

	// client.mu guards the fields below.
	attempts int
	// unary has the cancel functions of the unary calls in progress.
	unary map[*context.CancelFunc]struct{}
	// pipeline is the latest pipeline, which may have ended.
	pipeline *pipeline
	// multiWatch is nil while there are no subscriptions.
	multiWatch         *multiWatch
	streamSilenceLimit time.Duration
	// idle is the time since an attempt was last in progress.
	idle time.Duration
	// heartbeats is closed once the Heartbeat request has been sent. It is nil while the connection
	// is idle and no heartbeats are expected.
	heartbeats chan struct{}
	// wake notifies the monitor that heartbeats is no longer nil.
	wake chan struct{}
}

// attempt is one call or subscription on a connection.
type attempt struct {
	conn     *conn
	pipeline *pipeline
	// unary makes a call bypass the pipeline.
	unary bool

	messagesBefore uint64
	// heartbeats is closed once the Heartbeat request has been sent. That request must precede all
	// others, because an overloaded gateway stops reading from the connection.
	heartbeats <-chan struct{}
	patient    bool
}

// begin starts an attempt on the current connection. If it succeeds, the caller must call end.
func (c *Client) begin() (attempt, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	cn, err := c.connectLocked()
	if err != nil {
		return attempt{}, err
	}
	if cn.heartbeats == nil {
		cn.heartbeats = make(chan struct{})
		cn.wake <- struct{}{}
	}
	if cn.pipeline == nil || cn.pipeline.needsSuccessor() {
		cn.pipeline = cn.openPipelineLocked()
	}
	cn.attempts++
	cn.idle = 0
	return attempt{conn: cn, pipeline: cn.pipeline, messagesBefore: cn.messages.Load(), heartbeats: cn.heartbeats}, nil
}

func (c *Client) connectLocked() (*conn, error) {
	if c.ctx.Err() != nil {
		return nil, ErrClosed
	}
	if c.current != nil {
		return c.current, nil
	}
	cn := &conn{
		client:             c,
		endpoint:           c.next,
		unary:              map[*context.CancelFunc]struct{}{},
		streamSilenceLimit: silenceLimit,
		wake:               make(chan struct{}, 1),
	}
	// The oldest supported gRPC has no NewClient.
	var err error
	cn.grpc, err = grpc.Dial("passthrough:///"+c.endpoints[cn.endpoint],
		grpc.WithTransportCredentials(handshaker{c.tls, &cn.rejection}),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(math.MaxInt32)))
	if err != nil {
		return nil, err
	}
	cn.ctx, cn.close = context.WithCancel(metadata.NewOutgoingContext(c.ctx, c.metadata))
	c.current, c.next = cn, (c.next+1)%len(c.endpoints)
	c.spawnLocked(cn.run)
	return cn, nil
}

// invoke sends a request on the pipeline if possible, and otherwise as a unary call.
func (a *attempt) invoke(ctx context.Context, now, deadline time.Time, method string,
	request, response proto.Message) *Error {
	select {
	case <-a.heartbeats:
		if a.unary {
			break
		}
		if e, sent := a.pipeline.invoke(ctx, now, deadline, request, response); sent {
			return e
		}
	default:
	}

	cn, c := a.conn, a.conn.client
	ctx, cancel := context.WithDeadline(metadata.NewOutgoingContext(ctx, c.metadata), deadline)
	defer cancel()
	c.mu.Lock()
	cn.unary[&cancel] = struct{}{}
	c.mu.Unlock()
	select {
	case <-a.heartbeats:
	case <-ctx.Done():
	case <-cn.ctx.Done():
	}
	if cn.ctx.Err() != nil {
		cancel()
	}
	err := cn.grpc.Invoke(ctx, service+method, request, response)
	c.mu.Lock()
	delete(cn.unary, &cancel)
	c.mu.Unlock()
	switch {
	case err == nil:
		cn.messages.Add(1)
		return nil
	case ctx.Err() != nil:
		return cn.classify(err)
	}
	return cn.report(err)
}

// setPatient sets whether the connection may be silent for a whole attempt timeout.
func (a *attempt) setPatient(patient bool) {
	if patient && !a.patient {
		a.conn.patient.Add(1)
	} else if a.patient && !patient {
		a.conn.patient.Add(-1)
	}
	a.patient = patient
}

// receivedMessage reports whether any message has arrived on the connection during the attempt.
func (a *attempt) receivedMessage() bool { return a.conn.messages.Load() != a.messagesBefore }

func (a *attempt) end() {
	a.setPatient(false)
	cn := a.conn
	cn.client.mu.Lock()
	defer cn.client.mu.Unlock()
	cn.attempts--
	cn.closeIfUnusedLocked()
}

// failover makes later attempts use the next endpoint, unless cn has already been replaced.
func (cn *conn) failover() {
	cn.client.mu.Lock()
	defer cn.client.mu.Unlock()
	cn.failoverLocked()
}

func (cn *conn) failoverLocked() {
	if cn.client.current == cn {
		cn.client.current = nil
		cn.closeIfUnusedLocked()
	}
}

func (cn *conn) closeIfUnusedLocked() {
	if cn.client.current != cn && cn.attempts == 0 {
		cn.close()
	}
}

// report is like classify, but also fails over if that may help.
func (cn *conn) report(err error) *Error {
	e := cn.classify(err)
	if e.needsFailover() {
		cn.failover()
	}
	return e
}

// classify converts the error of a gRPC call, and counts it as a message if the gateway sent it.
func (cn *conn) classify(err error) *Error {
	s := status.Convert(err)
	if errors.Is(err, io.EOF) {
		s = status.New(codes.Unavailable, "the stream ended unexpectedly")
	}
	e := statusError(s.Code(), s.Message())
	if e.fromGateway() {
		cn.messages.Add(1)
	} else if cn.silent.Load() {
		return cn.silenceError()
	}
	return e
}

func (cn *conn) silenceError() *Error {
	return statusError(codes.Unavailable, "no response from "+cn.client.endpoints[cn.endpoint])
}

// run monitors the connection whenever it is in use, and finally closes it.
func (cn *conn) run() {
	for cn.ctx.Err() == nil {
		select {
		case <-cn.wake:
			cn.monitor()
		case <-cn.ctx.Done():
		}
	}
	// Close can block on an unresponsive peer before it cancels the calls.
	cn.client.mu.Lock()
	for cancel := range cn.unary {
		(*cancel)()
	}
	cn.client.mu.Unlock()
	cn.grpc.Close()
}

// monitor requests heartbeats until the connection is idle, silent or closed. It counts ticks
// instead of reading a clock, so that a stall of this process does not count as silence.
func (cn *conn) monitor() {
	ctx, cancel := context.WithCancel(cn.ctx)
	defer cancel()
	cn.client.mu.Lock()
	requested := cn.heartbeats
	cn.client.spawnLocked(func() { cn.receiveHeartbeats(ctx, requested) })
	cn.client.mu.Unlock()

	ticker := time.NewTicker(monitorInterval)
	defer ticker.Stop()
	seen, silence, limit := cn.messages.Load(), time.Duration(0), silenceLimit
	for silence < limit {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
		if !cn.tick() {
			return
		}
		silence += monitorInterval
		if messages := cn.messages.Load(); messages != seen {
			seen, silence, limit = messages, 0, silenceLimit
		}
		// The limit remains finite, because overlapping attempts would never leave a dead gateway.
		if cn.patient.Load() > 0 {
			limit = cn.client.attemptTimeout + silenceLimit
		}
		// If the whole connection is quiet, a new pipeline on it would only delay the failover.
		if silence < silenceLimit/2 {
			cn.tickPipeline(limit)
		}
	}
	cn.silent.Store(true)
	cn.failover()
	cn.close()
}

// tick accounts for one tick of the monitor, and reports whether heartbeats are still needed.
func (cn *conn) tick() bool {
	cn.client.mu.Lock()
	defer cn.client.mu.Unlock()
	if cn.multiWatch != nil {
		cn.multiWatch.tickLocked()
	}
	if cn.attempts == 0 {
		cn.idle += monitorInterval
	}
	if cn.idle < idleLimit {
		return true
	}
	cn.heartbeats = nil
	return false
}

// receiveHeartbeats keeps a Heartbeat stream open until ctx ends. It closes requested after the
// first request.
func (cn *conn) receiveHeartbeats(ctx context.Context, requested chan<- struct{}) {
	s, err := cn.openHeartbeat(ctx)
	close(requested)
	for {
		for err == nil {
			if err = s.RecvMsg(&pb.HeartbeatResponse{}); err == nil {
				cn.messages.Add(1)
			}
		}
		if ctx.Err() == nil {
			cn.report(err)
		}
		if !cn.client.sleep(ctx, heartbeatInterval) {
			return
		}
		s, err = cn.openHeartbeat(ctx)
	}
}

func (cn *conn) openHeartbeat(ctx context.Context) (grpc.ClientStream, error) {
	s, err := cn.grpc.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, service+"Heartbeat")
	if err != nil {
		return nil, err
	}
	// After io.EOF, RecvMsg returns the status.
	if err := s.SendMsg(&pb.HeartbeatRequest{IntervalMs: heartbeatMs}); err != nil && !errors.Is(err, io.EOF) {
		return nil, err
	}
	return s, s.CloseSend()
}

// notify wakes the goroutine that receives from c, whose capacity must be 1.
func notify(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}
