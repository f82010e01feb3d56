package norikv

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
)

// bufferedReceiveTime is the longest time in which RecvMsg is assumed not to have waited for the
// network. gRPC does not report when a response arrived.
const bufferedReceiveTime = time.Millisecond

// stream is a streaming call with heartbeats, which is reopened after a failure.
type stream struct {
	*call
	method string
	// The owner may modify the request for the next attempt.
	request any

	// attempt is nil between attempts.
	attempt *attempt
	grpc    grpc.ClientStream
	opened  time.Time
	// stalls counts the attempts without progress that exceeded the silence limit.
	stalls int
}

// newStream returns a stream that is retried until ctx ends. The caller must call disconnect.
func (c *Client) newStream(ctx context.Context, method string, request any) *stream {
	return &stream{call: c.newCallUntil(ctx, time.Now().Add(forever)), method: method, request: request}
}

// receive waits for the next response, and starts an attempt if none is in progress. After an error,
// the owner calls reconnect.
func (s *stream) receive(response any) (err error) {
	if s.attempt == nil {
		if s.attempt, err = s.client.begin(context.WithCancel(withoutDeadline{s.ctx})); err != nil {
			return err
		}
		s.attempt.setPatient(s.patient())
		s.opened = time.Now()
	}
	a, limit := s.attempt, silenceLimit
	if s.stalls+s.silences >= len(s.client.endpoints) && s.attemptTimeout > limit {
		limit = s.attemptTimeout
	}

	stop := startWatchdog(limit, a.cancel)
	if s.grpc == nil {
		a.awaitHeartbeats()
		s.grpc, err = a.conn.openStream(a.ctx, s.method, s.request)
	}
	start := time.Now()
	if err == nil {
		err = s.grpc.RecvMsg(response)
	}
	expired := stop()
	if err == nil {
		// A buffered response may have arrived long ago, before the gateway became silent.
		if time.Since(start) > bufferedReceiveTime {
			a.conn.messages.Add(1)
		}
		s.reached = true
		return nil
	}

	defer s.disconnect()
	e := a.conn.report(a.ctx, err)
	if expired && !a.conn.silent.Load() {
		e = a.conn.silenceError()
		s.stalls++
	}
	return s.record(a, e)
}

// progress restores the silence limit after the stream has proved that it works.
func (s *stream) progress() {
	s.stalls, s.silences = 0, 0
	s.attempt.setPatient(false)
	// A stream that fails soon after each success must still back off.
	if time.Since(s.opened) > maxBackoff {
		s.backoff = 0
	}
}

// reconnect waits until the next attempt after err is due, or returns the final error.
func (s *stream) reconnect(err error) error {
	e, ok := err.(*Error)
	if !ok || !e.transient() && e.Code != codes.ResourceExhausted && e.Code != codes.OutOfRange {
		return err
	}
	return s.pause()
}

// disconnect ends the current attempt, if any.
func (s *stream) disconnect() {
	if s.attempt != nil {
		s.attempt.end()
		s.attempt, s.grpc = nil, nil
	}
}

// startWatchdog calls expire after d, unless stop is called first. Stop reports whether it was too
// late. The time is measured in steps, so that a stall of this process counts as only one step.
func startWatchdog(d time.Duration, expire func()) (stop func() bool) {
	const steps = 4
	var (
		mu      sync.Mutex
		timer   *time.Timer
		elapsed int
		stopped bool
	)
	mu.Lock()
	defer mu.Unlock()
	timer = time.AfterFunc(d/steps, func() {
		mu.Lock()
		defer mu.Unlock()
		if stopped {
			return
		}
		if elapsed++; elapsed < steps {
			timer.Reset(d / steps)
		} else {
			expire()
		}
	})
	return func() bool {
		mu.Lock()
		defer mu.Unlock()
		stopped = true
		timer.Stop()
		return elapsed == steps
	}
}

// withoutDeadline hides a deadline from gRPC, but still ends with it. A gateway would otherwise fail
// the stream shortly before the deadline, which would look like an outage.
type withoutDeadline struct{ context.Context }

func (withoutDeadline) Deadline() (time.Time, bool) { return time.Time{}, false }
