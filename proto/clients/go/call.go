package norikv

import (
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
)

const (
	minBackoff = 20 * time.Millisecond
	maxBackoff = time.Second

	// forever is a duration that never elapses, but can be added to a time without overflow.
	forever = 100 * 365 * 24 * time.Hour
)

// call is the state that the attempts of one operation share.
type call struct {
	client *Client
	ctx    context.Context

	// deadline ends the retries. If it is soft, an attempt in progress may continue beyond it.
	deadline time.Time
	soft     bool

	attemptTimeout time.Duration
	// urgent makes an attempt fail over if it times out while no message has arrived.
	urgent bool
	// unary is set once an urgent attempt has timed out without a result. The pipeline may be
	// delayed by large results or by a backlog of calls, which a unary call does not wait for.
	unary bool

	// conn is the connection of the latest attempt.
	conn    *conn
	backoff time.Duration
	// last is the failure to report when the time runs out.
	last *Error
	// silences counts the attempts that were canceled on a silent connection.
	silences int

	// Until the call has reached a gateway, it records the endpoints that it has tried and the
	// latest rejected handshake.
	reached   bool
	tried     map[int]bool
	rejection error
	// hint is appended to the final error if the call has not reached a gateway.
	hint string
}

// newCall returns a call that ends at the deadline of ctx, or else after the client's timeout.
func (c *Client) newCall(ctx context.Context) *call {
	return &call{client: c, ctx: ctx, deadline: c.deadline(ctx), attemptTimeout: c.attemptTimeout}
}

func (c *Client) deadline(ctx context.Context) time.Time {
	if deadline, ok := ctx.Deadline(); ok {
		return deadline
	}
	return time.Now().Add(c.timeout)
}

func (c *Client) newCallUntil(ctx context.Context, deadline time.Time) *call {
	if limit, ok := ctx.Deadline(); ok && limit.Before(deadline) {
		deadline = limit
	}
	return &call{client: c, ctx: ctx, deadline: deadline, attemptTimeout: c.attemptTimeout}
}

// newRenewal returns a call whose attempts are short enough to try several gateways within a TTL.
func (c *Client) newRenewal(ctx context.Context, ttl, timeout time.Duration) *call {
	r := c.newCallUntil(ctx, time.Now().Add(timeout))
	r.attemptTimeout, r.urgent = shorter(r.attemptTimeout, ttl/5), true
	return r
}

// limit ends the retries after at most d.
func (r *call) limit(d time.Duration) {
	if deadline := time.Now().Add(d); deadline.Before(r.deadline) {
		r.deadline = deadline
	}
}

// read sends a request, and resends it after each transient failure.
func (r *call) read(method string, request, response proto.Message) error {
	return r.retry(func() error { return r.invoke(method, request, response) })
}

// retry runs try until it returns anything other than a transient failure, or the time runs out.
func (r *call) retry(try func() error) error {
	for {
		err := try()
		if !isTransient(err) {
			return err
		}
		if err := r.pause(); err != nil {
			return err
		}
	}
}

// invoke makes one attempt. Its error is an *Error unless the client has failed locally.
func (r *call) invoke(method string, request, response proto.Message) error {
	a, err := r.client.begin()
	if err != nil {
		return err
	}
	defer a.end()
	r.conn, a.unary = a.conn, r.unary
	a.setPatient(r.patient())

	limit, limited := r.deadline, true
	if r.soft {
		limit, limited = r.ctx.Deadline()
	}
	now := time.Now()
	deadline := now.Add(r.attemptTimeout)
	if limited = limited && limit.Before(deadline); limited {
		deadline = limit
	}
	e := a.invoke(r.ctx, now, deadline, method, request, response)
	if e == nil {
		r.reached = true
		return nil
	}
	if e.Code == codes.DeadlineExceeded && r.urgent {
		r.unary = r.unary || !e.fromGateway()
		if !a.receivedMessage() && !limited && r.ctx.Err() == nil {
			a.conn.failover()
		}
	}
	return r.record(&a, e)
}

// patient reports whether every endpoint has appeared silent, which can happen on a slow link.
func (r *call) patient() bool { return r.silences >= len(r.client.endpoints) }

// record notes the failure of an attempt. It returns e, or ErrTLS if retrying is pointless.
func (r *call) record(a *attempt, e *Error) *Error {
	// An earlier failure is more informative than an attempt that the deadline has interrupted.
	interrupted := !e.fromGateway() && (r.ctx.Err() != nil || !time.Now().Before(r.deadline))
	if r.last == nil || !interrupted {
		r.last = e
	}
	if a.conn.silent.Load() {
		r.silences++
	}
	if r.reached = r.reached || a.receivedMessage(); r.reached {
		return e
	}
	if r.tried == nil {
		r.tried = map[int]bool{}
	}
	r.tried[a.conn.endpoint] = true
	if err := a.conn.rejection.Load(); err != nil {
		cause := fmt.Errorf("%s: %w", r.client.endpoints[a.conn.endpoint], *err)
		if errors.Is(cause, errHTTPPort) {
			r.hint = fmt.Sprintf(" (%v)", cause)
		} else {
			r.rejection = cause
		}
	}
	if r.rejection == nil || len(r.tried) < len(r.client.endpoints) {
		return e
	}
	return &Error{Code: codes.Unavailable, Message: r.rejection.Error(), kind: ErrTLS, cause: r.rejection}
}

// pause sleeps until the next attempt is due. If there is no next attempt, it returns the error of
// the call.
func (r *call) pause() error {
	r.backoff = shorter(2*r.backoff, maxBackoff)
	if r.backoff == 0 {
		r.backoff = minBackoff
	}
	delay := r.backoff - time.Duration(random()%uint64(r.backoff/2))
	if r.client.sleep(r.ctx, shorter(delay, time.Until(r.deadline))) && time.Now().Before(r.deadline) {
		return nil
	}
	return r.failure()
}

// failure returns the error of a call that has been interrupted or has run out of time.
func (r *call) failure() error {
	if err := r.client.interruption(r.ctx); err != nil {
		return err
	}
	return r.timeoutError()
}

// timeoutError returns the error that the call would have if its time ran out now.
func (r *call) timeoutError() error {
	e := &Error{
		Code:    codes.DeadlineExceeded,
		Message: "timed out",
		kind:    ErrUnavailable,
		cause:   context.DeadlineExceeded,
	}
	if r.last != nil {
		e.Code, e.Message = r.last.Code, r.last.Message
	}
	if !r.reached {
		e.Message += r.hint
	}
	return e
}

// interruption returns an error if the client has been closed or ctx has been canceled.
func (c *Client) interruption(ctx context.Context) error {
	if c.ctx.Err() != nil {
		return ErrClosed
	}
	if err := ctx.Err(); errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}

// sleep waits for d, and returns false if ctx has ended or the client has been closed.
func (c *Client) sleep(ctx context.Context, d time.Duration) bool {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
	case <-ctx.Done():
	case <-c.ctx.Done():
	}
	return ctx.Err() == nil && c.ctx.Err() == nil
}

// sleepUntil is like sleep, but waits until c.now reaches t. It reads that clock every second,
// because timers stop while the machine is suspended.
func (c *Client) sleepUntil(ctx context.Context, t time.Duration) bool {
	for c.sleep(ctx, shorter(t-c.now(), time.Second)) {
		if c.now() >= t {
			return true
		}
	}
	return false
}

// random returns a random number. Before Go 1.20, math/rand has the same sequence in every process.
func random() uint64 { return new(maphash.Hash).Sum64() }

func shorter(a, b time.Duration) time.Duration {
	if a < b {
		return a
	}
	return b
}
