package norikv

import (
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

const (
	// A gateway sends each watch a token at least once per tokenInterval, and lock waits request
	// heartbeats at the same rate. A stream that has no message within quietLimit has thus failed.
	tokenInterval = 10 * time.Second
	quietLimit    = tokenInterval * 3 / 2

	// maxBacklogBytes limits the responses that a watch buffers while it waits for the application.
	// Each response counts as its encoded size plus responseOverheadBytes.
	maxBacklogBytes       = 4 << 20
	responseOverheadBytes = 256
)

// errBacklog follows the buffered responses of a subscription that exceeded maxBacklogBytes.
var errBacklog = statusError(codes.ResourceExhausted, "the application reads the watch too slowly")

// multiWatch is the MultiWatch stream that carries the subscriptions of a connection, and is closed
// when the last one ends. Its receiver never waits for a subscriber.
type multiWatch struct {
	conn   *conn
	ctx    context.Context
	cancel context.CancelFunc
	// wake notifies the sender of new subscriptions and cancellations.
	wake chan struct{}

	// client.mu guards the fields below. The subscriptions with IDs above sentID are still queued.
	subscriptions  map[uint64]*subscription
	sentID, lastID uint64
	canceled       []uint64

	// The connection's heartbeats do not prove that this stream works, because a proxy may have sent
	// the two streams to different gateways. One subscription therefore requests heartbeats too. If
	// it ends, the limit is quietLimit until a new subscription has taken over.
	heartbeatID    uint64
	silence, limit time.Duration
}

// subscription is one attempt of a watch or a lock wait.
type subscription struct {
	stream  *multiWatch
	request *pb.MultiWatchRequest
	// blocked is set while the subscriber waits for the application.
	blocked *atomic.Bool
	// ready notifies the subscriber of responses and of the end.
	ready chan struct{}

	// client.mu guards the fields below.
	backlog      []bufferedResponse
	backlogBytes int
	err          *Error
}

type bufferedResponse struct {
	*pb.MultiWatchResponse
	bytes int
}

// subscribe starts a watch or a lock wait, and takes ownership of request. The caller must call close.
func (a *attempt) subscribe(request *pb.MultiWatchRequest, blocked *atomic.Bool) (*subscription, error) {
	cn, c := a.conn, a.conn.client
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, ErrClosed
	}
	m := cn.multiWatch
	if m == nil {
		m = &multiWatch{
			conn:          cn,
			wake:          make(chan struct{}, 1),
			subscriptions: map[uint64]*subscription{},
			limit:         cn.streamSilenceLimit,
		}
		m.ctx, m.cancel = context.WithCancel(cn.ctx)
		cn.multiWatch = m
		heartbeats := a.heartbeats
		c.spawnLocked(func() {
			select {
			case <-heartbeats:
			case <-m.ctx.Done():
			}
			m.fail(m.receive())
		})
	}

	m.lastID++
	request.WatchId = m.lastID
	if m.heartbeatID == 0 {
		m.heartbeatID = m.lastID
	}
	switch watch, lock := request.GetCreate(), request.GetWaitForLock(); {
	case watch != nil && m.heartbeatID == m.lastID:
		watch.HeartbeatIntervalMs = heartbeatMs
	case lock != nil && m.heartbeatID == m.lastID:
		lock.HeartbeatIntervalMs = heartbeatMs
	case lock != nil:
		lock.HeartbeatIntervalMs = uint32(toMs(tokenInterval))
	}
	s := &subscription{stream: m, request: request, blocked: blocked, ready: make(chan struct{}, 1)}
	m.subscriptions[m.lastID] = s
	notify(m.wake)
	return s, nil
}

// next waits for the next response.
func (s *subscription) next(ctx context.Context) (*pb.MultiWatchResponse, *Error) {
	cn := s.stream.conn
	for ctx.Err() == nil {
		cn.client.mu.Lock()
		response, err := s.dequeueLocked()
		cn.client.mu.Unlock()
		if response != nil || err != nil {
			return response, err
		}
		select {
		case <-s.ready:
		case <-ctx.Done():
		}
	}
	return nil, cn.classify(status.FromContextError(ctx.Err()).Err())
}

func (s *subscription) dequeueLocked() (*pb.MultiWatchResponse, *Error) {
	if len(s.backlog) == 0 {
		return nil, s.err
	}
	first := s.backlog[0]
	s.backlog[0], s.backlog = bufferedResponse{}, s.backlog[1:]
	s.backlogBytes -= first.bytes
	return first.MultiWatchResponse, nil
}

func (s *subscription) enqueueLocked(response bufferedResponse) {
	// Heartbeats and tokens do not accumulate, so an idle watch can remain unread forever.
	if n := len(s.backlog); n > 0 && s.backlog[n-1].isIdle() && response.isIdle() {
		if len(response.GetResponse().ResumeToken) > 0 {
			s.backlogBytes += response.bytes - s.backlog[n-1].bytes
			s.backlog[n-1] = response
		}
		return
	}
	// A subscriber that is not blocked soon empties the backlog. Ending its subscription could
	// prevent it from ever reading a large initial state.
	if s.backlogBytes > maxBacklogBytes && s.blocked.Load() {
		s.cancelLocked(errBacklog)
		return
	}
	s.backlog, s.backlogBytes = append(s.backlog, response), s.backlogBytes+response.bytes
	notify(s.ready)
}

// isIdle reports whether r belongs to a watch, and has at most a token.
func (r bufferedResponse) isIdle() bool {
	watch := r.GetResponse()
	return watch != nil && len(watch.Events) == 0 && !watch.Synced
}

func (s *subscription) close() {
	c := s.stream.conn.client
	c.mu.Lock()
	defer c.mu.Unlock()
	s.cancelLocked(nil)
}

// cancelLocked ends the subscription and notifies the gateway, unless it has already ended.
func (s *subscription) cancelLocked(err *Error) {
	m, id := s.stream, s.request.WatchId
	if m.subscriptions[id] == nil {
		return
	}
	if s.endLocked(err); id <= m.sentID && len(m.subscriptions) > 0 {
		m.canceled = append(m.canceled, id)
		notify(m.wake)
	}
}

// endLocked removes the subscription from its stream. The subscriber receives err after the backlog.
func (s *subscription) endLocked(err *Error) {
	m, id := s.stream, s.request.WatchId
	s.err = err
	notify(s.ready)
	delete(m.subscriptions, id)
	if m.heartbeatID == id {
		m.heartbeatID, m.limit = 0, quietLimit
	}
	if len(m.subscriptions) == 0 {
		m.conn.multiWatch = nil
		m.cancel()
	}
}

// receive serves the stream until it fails.
func (m *multiWatch) receive() error {
	s, err := m.conn.grpc.NewStream(m.ctx, &bidirectional, service+"MultiWatch")
	if err == nil {
		err = m.conn.client.spawn(func() { m.send(s) })
	}
	for err == nil {
		response := &pb.MultiWatchResponse{}
		if err = s.RecvMsg(response); err == nil {
			m.distribute(response)
		}
	}
	return err
}

// send sends the queued requests until the stream ends. After an error, the receiver obtains the
// status.
func (m *multiWatch) send(s grpc.ClientStream) {
	for {
		for request := m.dequeue(); request != nil; request = m.dequeue() {
			if s.SendMsg(request) != nil {
				return
			}
		}
		select {
		case <-m.wake:
		case <-m.ctx.Done():
			return
		}
	}
}

// dequeue returns the next request, or nil. Cancellations are first, so that a client that rejoins
// the queue of a lock has left it before.
func (m *multiWatch) dequeue() *pb.MultiWatchRequest {
	m.conn.client.mu.Lock()
	defer m.conn.client.mu.Unlock()
	if len(m.canceled) > 0 {
		id := m.canceled[0]
		m.canceled = m.canceled[1:]
		return &pb.MultiWatchRequest{WatchId: id, Action: &pb.MultiWatchRequest_Cancel{Cancel: &pb.WatchCancel{}}}
	}
	for m.sentID < m.lastID {
		m.sentID++
		if s := m.subscriptions[m.sentID]; s != nil {
			return s.request
		}
	}
	return nil
}

// distribute passes a response to its subscription, unless that has been canceled.
func (m *multiWatch) distribute(response *pb.MultiWatchResponse) {
	cn, bytes := m.conn, proto.Size(response)+responseOverheadBytes
	cn.messages.Add(1)
	cn.client.mu.Lock()
	defer cn.client.mu.Unlock()
	m.silence = 0
	s := m.subscriptions[response.WatchId]
	if s == nil {
		return
	}
	if response.WatchId == m.heartbeatID {
		m.limit = cn.streamSilenceLimit
	}
	switch end := response.GetEnd(); {
	case end == nil:
		s.enqueueLocked(bufferedResponse{response, bytes})
	case end.Code == int32(codes.OK):
		s.endLocked(cn.classify(io.EOF))
	default:
		e := statusError(codes.Code(end.Code), end.Message)
		if s.endLocked(e); e.needsFailover() {
			cn.failoverLocked()
		}
	}
}

// fail ends all subscriptions after the stream has failed with err.
func (m *multiWatch) fail(err error) {
	cn := m.conn
	e := cn.classify(err)
	cn.client.mu.Lock()
	defer cn.client.mu.Unlock()
	if m.ctx.Err() == nil && !errors.Is(err, io.EOF) && e.needsFailover() {
		cn.failoverLocked()
	}
	m.failLocked(e)
}

func (m *multiWatch) failLocked(e *Error) {
	for _, s := range m.subscriptions {
		s.endLocked(e)
	}
}

// tickLocked accounts for one tick of the monitor, and ends the stream if it is silent.
func (m *multiWatch) tickLocked() {
	if m.silence += monitorInterval; m.silence > m.limit {
		// The link may be too slow to carry a large response within the limit.
		m.conn.streamSilenceLimit = shorter(2*m.limit, quietLimit)
		m.failLocked(m.conn.silenceError())
	}
}
