package norikv

import (
	"context"
	"sync/atomic"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// maxSubscriptionBytes is far above the size of any valid request for a watch or a lock wait.
const maxSubscriptionBytes = 1 << 20

// stream is a watch or a lock wait, which subscribes again after a failure.
type stream struct {
	*call
	// The owner may modify the request for the next attempt.
	request *pb.MultiWatchRequest
	// The owner sets blocked while it waits for the application.
	blocked atomic.Bool

	// subscription is nil between attempts.
	subscription *subscription
	attempt      attempt
	opened       time.Time
}

// newStream returns a stream that is retried until ctx ends. The caller must call disconnect.
func (c *Client) newStream(ctx context.Context, request *pb.MultiWatchRequest) *stream {
	return &stream{call: c.newCallUntil(ctx, time.Now().Add(forever)), request: request}
}

// receive waits for the next response, and starts an attempt if none is in progress. After an error,
// the owner calls reconnect.
func (s *stream) receive() (*pb.MultiWatchResponse, error) {
	if s.subscription == nil {
		if err := s.connect(); err != nil {
			return nil, err
		}
	}
	response, e := s.subscription.next(s.ctx)
	if e != nil {
		defer s.disconnect()
		return nil, s.record(&s.attempt, e)
	}
	s.reached = true
	return response, nil
}

func (s *stream) connect() (err error) {
	// A message that exceeds the gateway's limit would end the other subscriptions too.
	if proto.Size(s.request) > maxSubscriptionBytes {
		return invalidf("the key, the range or the resume token is too long")
	}
	a := &s.attempt
	if *a, err = s.client.begin(); err != nil {
		return err
	}
	a.setPatient(s.patient())
	s.subscription, err = a.subscribe(proto.Clone(s.request).(*pb.MultiWatchRequest), &s.blocked)
	if err != nil {
		a.end()
	}
	s.opened = time.Now()
	return err
}

// progress restores the silence limit after the stream has proved that it works.
func (s *stream) progress() {
	s.silences = 0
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
	if e == errBacklog {
		s.backoff = 0
	}
	return s.pause()
}

// disconnect ends the current attempt, if any.
func (s *stream) disconnect() {
	if s.subscription != nil {
		s.subscription.close()
		s.subscription = nil
		s.attempt.end()
	}
}
