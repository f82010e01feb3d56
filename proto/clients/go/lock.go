package norikv

import (
	"context"
	"errors"
	"fmt"
	"os"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
)

const defaultLockTTL = 20 * time.Second

// Lock is an acquired lock, which is renewed in the background. It is compatible with
// "norikvctl lock" and the other clients, and is safe for concurrent use.
type Lock struct {
	client *Client
	key    string
	holder []byte
	ttl    time.Duration
	// version belongs to the write that created the key. Renewals do not change it.
	version Version

	// ctx ends when the lock is lost or released.
	ctx    context.Context
	cancel context.CancelFunc

	unlock    sync.Once
	unlockErr error

	mu sync.Mutex
	// written is the value of Client.now before the last successful write was first sent.
	written time.Duration
	// rejection is the latest permanent error of a renewal since the last successful write.
	rejection error
	// err is the reason why the lock is no longer held.
	err error
}

// Lock acquires the lock with the given key. It waits through outages and for other holders until
// ctx ends, without regard to the client's timeout. If the time runs out, the error matches either
// [ErrLockHeld] or [ErrUnavailable]. Lock accepts [WithTTL], [WithValue] and [WithWait].
//
// The waiters of one client acquire the lock in order of arrival. The lock is not reentrant. It
// outlives ctx, so the caller must call [Lock.Unlock].
func (c *Client) Lock(ctx context.Context, key string, opts ...Option) (*Lock, error) {
	o := options{ttl: defaultLockTTL, wait: forever}
	if err := o.apply(kindLock, opts); err != nil {
		return nil, err
	}
	if o.ttl < time.Second {
		return nil, invalidf("the TTL of a lock must be at least one second")
	}
	if o.holder == nil {
		host, _ := os.Hostname()
		o.holder = []byte(fmt.Sprintf("%s:%d", host, os.Getpid()))
	}
	l := &Lock{client: c, key: key, holder: o.holder, ttl: o.ttl}
	if err := l.acquire(ctx, shorter(o.wait, forever)); err != nil {
		return nil, err
	}
	l.ctx, l.cancel = context.WithCancel(c.ctx)
	if err := c.spawn(l.renew, l.expire); err != nil {
		return nil, err
	}
	return l, nil
}

// TryLock is short for [Client.Lock] with WithWait(0).
func (c *Client) TryLock(ctx context.Context, key string, opts ...Option) (*Lock, error) {
	return c.Lock(ctx, key, append([]Option{WithWait(0)}, opts...)...)
}

func (l *Lock) acquire(ctx context.Context, wait time.Duration) error {
	// Even a short wait leaves enough time to fail over from a silent gateway.
	start := time.Now()
	waitEnd, deadline := start.Add(wait), start.Add(l.client.attemptTimeout)
	if deadline.Before(waitEnd) {
		deadline = waitEnd
	}
	var err error
	if wait > 0 {
		waiting, cancel := context.WithDeadline(ctx, waitEnd)
		err = l.client.waitForLock(waiting, l.key, func() error { return l.create(ctx, deadline) })
		cancel()
	}
	if wait <= 0 || isTransient(err) && ctx.Err() == nil && time.Now().Before(deadline) {
		err = l.create(ctx, deadline)
	}
	if errors.Is(err, ErrConflict) {
		return &Error{Code: codes.Aborted, Message: l.key, kind: ErrLockHeld, cause: ctx.Err()}
	}
	return err
}

// create writes the key if it does not exist. No retry starts after the deadline, but an attempt in
// progress is completed, because it may acquire the lock.
func (l *Lock) create(ctx context.Context, deadline time.Time) error {
	for l.version = (Version{}); ; {
		r := l.client.newCallUntil(ctx, deadline)
		r.soft = true
		// A key whose creation remains unknown for this long has expired.
		r.limit(l.ttl + l.client.attemptTimeout)
		// Any attempt may start the TTL, so the lease starts before the first one.
		sent, late, creating := l.client.now(), time.Now().After(deadline), l.version == Version{}
		var err error
		if creating {
			l.version, err = r.put(OpPut(l.key, l.holder, WithTTL(l.ttl), IfAbsent()))
		} else {
			err = r.extend(l.key, l.ttl, l.version)
		}
		switch {
		case err == nil:
			// If retries have used up half of the TTL, the next iteration renews the key.
			if l.written = sent; l.client.now()-sent < l.ttl/2 {
				return nil
			}
		case errors.Is(err, ErrConflict) && !creating:
			l.version = Version{}
		default:
			return err
		}
		if late {
			return statusError(codes.DeadlineExceeded, "the cluster responds too slowly for the lock's TTL")
		}
	}
}

// renew extends the lease after each quarter of the TTL, until the lock is no longer held.
func (l *Lock) renew() {
	for delay := time.Duration(0); l.client.sleep(l.ctx, delay); {
		l.mu.Lock()
		due := l.written + l.ttl/4
		l.mu.Unlock()
		if !l.client.sleepUntil(l.ctx, due) {
			return
		}
		err := l.extendLease()
		if delay = 0; errors.Is(err, ErrConflict) {
			l.end(reasonConflict)
		} else if err != nil {
			delay = shorter(l.ttl/10, maxBackoff)
		}
	}
}

// extendLease renews the key. It retries transient failures until the lease ends.
func (l *Lock) extendLease() error {
	r, err := l.newCall(l.ctx, forever)
	if err != nil {
		return err
	}
	sent := l.client.now()
	err = r.extend(l.key, l.ttl, l.version)
	l.mu.Lock()
	defer l.mu.Unlock()
	// A response that arrives after the end of the lease must not revive the lock.
	if err == nil && l.remainingLocked() > 0 {
		l.written = sent
	}
	if !isTransient(err) {
		l.rejection = err
	}
	return err
}

// expire ends the lock's context when the lease ends, even if a renewal is in progress.
func (l *Lock) expire() {
	for l.client.sleep(l.ctx, shorter(l.remaining(), time.Second)) {
	}
}

// newCall returns a call that ends with the lease or after the timeout. It fails if the lock is no
// longer held.
func (l *Lock) newCall(ctx context.Context, timeout time.Duration) (*call, error) {
	remaining := l.remaining()
	if remaining <= 0 {
		return nil, l.Err()
	}
	return l.client.newRenewal(ctx, l.ttl, shorter(timeout, remaining)), nil
}

// FencingToken returns a string that is greater than the tokens of all earlier holders. Pass it to
// the protected resource, which should reject any token that is lower than one that it has seen.
func (l *Lock) FencingToken() string {
	return fmt.Sprintf("%020d.%020d", l.version.Term, l.version.Index)
}

// Err returns nil while the lock is held. Once the lock has been lost or released, it returns an
// error that matches [ErrLockLost]. It sends no request.
func (l *Lock) Err() error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.remainingLocked()
	return l.err
}

// Context returns a context that is canceled when the lock is lost or released. Use it for the work
// that the lock protects.
func (l *Lock) Context() context.Context { return lockContext{l.ctx, l} }

// lockContext checks the lease in Err, so that it is accurate immediately after a suspend.
type lockContext struct {
	context.Context
	lock *Lock
}

func (c lockContext) Err() error {
	c.lock.remaining()
	return c.Context.Err()
}

// Value lets Unlock recognize the contexts that are derived from c. The key is the lock.
func (c lockContext) Value(key any) any {
	if key == c.lock {
		return c.lock
	}
	return c.Context.Value(key)
}

// Txn is like [Client.Txn], but commits only if the lock is still held. The keys must have the same
// hash tag as the lock, and the lock's own key must not be written. If the error matches
// [ErrLockLost], nothing was written. Transient failures are retried until ctx or the lease ends.
func (l *Lock) Txn(ctx context.Context, ops []Op) ([]Result, error) {
	// Such a write could free the lock while Err still reports that it is held.
	for i := range ops {
		if ops[i].key == l.key && ops[i].kind != kindCheck {
			return nil, invalidf("ops[%d]: a lock's transaction cannot change the lock %q", i, l.key)
		}
	}
	r, err := l.newCall(ctx, forever)
	if err != nil {
		return nil, err
	}
	guard := len(ops)
	results, err := r.txn(append(ops[:guard:guard], OpCheck(l.key, IfMatch(l.version))), nil)
	if err == nil {
		return results[:guard], nil
	}
	if e, ok := err.(*Error); ok {
		if _, lost := e.Conflicts[guard]; lost {
			return nil, l.end(reasonConflict)
		}
		if e.Code == codes.InvalidArgument {
			e.Message += fmt.Sprintf(" (ops[%d] checks the lock %q)", guard, l.key)
		}
	}
	return nil, err
}

// Unlock releases the lock. It returns an error that matches [ErrLockLost] if the lock was lost
// earlier. During an outage, it gives up when ctx, the lease or the client's timeout ends, and the
// lock expires. Later calls return the same result. If ctx is derived from [Lock.Context], only its
// deadline applies, because Unlock cancels that context before it deletes the key.
func (l *Lock) Unlock(ctx context.Context) error {
	timeout := time.Until(l.client.deadline(ctx))
	if ctx.Value(l) != nil {
		ctx = context.Background()
	}
	l.unlock.Do(func() { l.unlockErr = l.release(ctx, timeout) })
	return l.unlockErr
}

func (l *Lock) release(ctx context.Context, timeout time.Duration) error {
	r, err := l.newCall(ctx, timeout)
	if err != nil {
		return err
	}
	l.end(reasonReleased)
	if _, err = r.delete(OpDelete(l.key, IfMatch(l.version))); errors.Is(err, ErrConflict) {
		return l.lostError(reasonConflict)
	}
	return err
}

const (
	reasonConflict = "its key was deleted or overwritten"
	reasonExpired  = "it could not be renewed in time"
	reasonReleased = "it was released"
	reasonClosed   = "the client was closed"
)

// remaining returns the rest of the lease, and ends the lock if nothing remains.
func (l *Lock) remaining() time.Duration {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.remainingLocked()
}

func (l *Lock) remainingLocked() time.Duration {
	// The lease is shorter than the TTL, because the cluster's clocks may run faster.
	remaining := l.written + l.ttl/10*9 - l.client.now()
	if remaining <= 0 && l.rejection != nil {
		l.endLocked(fmt.Sprintf("%s (%v)", reasonExpired, l.rejection))
	} else if remaining <= 0 {
		l.endLocked(reasonExpired)
	} else if l.client.ctx.Err() != nil {
		l.endLocked(reasonClosed)
	}
	if l.err != nil {
		return 0
	}
	return remaining
}

// end records that the lock is no longer held, and returns the error for the first such reason.
func (l *Lock) end(reason string) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.endLocked(reason)
	return l.err
}

func (l *Lock) endLocked(reason string) {
	if l.err == nil {
		l.err = l.lostError(reason)
		l.cancel()
	}
}

func (l *Lock) lostError(reason string) error {
	return &Error{Code: codes.Aborted, Message: l.key + ": " + reason, kind: ErrLockLost}
}
