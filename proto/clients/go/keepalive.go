package norikv

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
)

// KeepAlive renews the TTL of a key in the background, so that the key exists for as long as the
// process runs. It is safe for concurrent use.
type KeepAlive struct {
	client *Client
	key    string
	value  []byte
	ttl    time.Duration

	// stop prevents further renewals, and abort also cancels a renewal in progress.
	stop, abort context.CancelFunc
	done        chan struct{}

	// Only the renewing goroutine uses these fields until done is closed. If uncertain is set, a put
	// has failed without a conflict, and may have changed the version.
	version   Version
	uncertain bool

	mu  sync.Mutex
	err error
}

// KeepAlive writes a key with a TTL, and then renews the TTL after every third of it. A renewal keeps
// the key's version, and watches receive no event. Failed renewals are retried, and a key that has
// expired or has been deleted is created again. If another client writes the key, the renewals stop;
// see [KeepAlive.Done].
//
// The context applies only to the first write, and the caller must call [KeepAlive.Close].
func (c *Client) KeepAlive(ctx context.Context, key string, value []byte, ttl time.Duration) (*KeepAlive, error) {
	if ttl <= 0 {
		return nil, invalidf("the TTL of a keep-alive key must be positive")
	}
	k := &KeepAlive{client: c, key: key, value: append([]byte(nil), value...), ttl: ttl, done: make(chan struct{})}
	sent := c.now()
	var err error
	if k.version, err = c.Put(ctx, key, k.value, WithTTL(ttl)); err != nil {
		return nil, err
	}
	writing, abort := context.WithCancel(c.ctx)
	running, stop := context.WithCancel(writing)
	k.stop, k.abort = stop, abort
	if err := c.spawn(func() { k.run(running, writing, sent) }); err != nil {
		return nil, err
	}
	return k, nil
}

func (k *KeepAlive) run(running, writing context.Context, sent time.Duration) {
	defer close(k.done)
	c := k.client
	for due := sent + k.ttl/3; c.sleepUntil(running, due); {
		due = c.now() + k.ttl/3
		err := k.renew(c.newRenewal(writing, k.ttl, shorter(k.ttl, c.timeout)))
		if errors.Is(err, ErrConflict) {
			k.setErr(&Error{Code: codes.Aborted, Message: k.key + " was written by another client", kind: ErrConflict})
			return
		}
		if k.setErr(err); err != nil {
			due = c.now() + shorter(k.ttl/10, maxBackoff)
		}
	}
	if c.ctx.Err() != nil {
		k.setErr(ErrClosed)
	}
}

// renew extends or re-creates the key. It returns ErrConflict if another client has written the key.
func (k *KeepAlive) renew(r *call) error {
	for {
		err := r.extend(k.key, k.ttl, k.version)
		if err == nil {
			k.uncertain = false
		} else if errors.Is(err, ErrConflict) {
			err = k.create(r)
		}
		if !errors.Is(err, ErrConflict) || !k.uncertain {
			return err
		}
		// Only the value can show whether the conflicting write was the put with the unknown outcome.
		entry, getErr := r.get(OpGet(k.key))
		switch {
		case getErr != nil:
			return getErr
		case !entry.Exists():
		case bytes.Equal(entry.Value, k.value):
			k.version, k.uncertain = entry.Version, false
		default:
			return err
		}
	}
}

// create writes the key if it is missing.
func (k *KeepAlive) create(r *call) error {
	version, err := r.put(OpPut(k.key, k.value, WithTTL(k.ttl), IfAbsent()))
	if err == nil {
		k.version, k.uncertain = version, false
	} else if !errors.Is(err, ErrConflict) {
		k.uncertain = true
	}
	return err
}

func (k *KeepAlive) setErr(err error) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.err = err
}

// Done returns a channel that is closed when the renewals have stopped, because another client has
// written the key, or because the KeepAlive or its client has been closed.
func (k *KeepAlive) Done() <-chan struct{} { return k.done }

// Err returns the error of the latest renewal, or nil if that renewal succeeded. If the error matches
// [ErrConflict], another client has written the key. After a failure of another kind, the key may be
// missing until a later renewal succeeds.
func (k *KeepAlive) Err() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.err
}

// Close stops the renewals and deletes the key, unless another client has written it since. During an
// outage, it gives up when ctx, the TTL or the client's timeout ends, and the key expires.
func (k *KeepAlive) Close(ctx context.Context) error {
	r := k.client.newRenewal(ctx, k.ttl, shorter(k.ttl, time.Until(k.client.deadline(ctx))))
	timer := time.NewTimer(time.Until(r.deadline))
	defer timer.Stop()

	// A renewal in progress may finish, because it may create the key with a new version.
	k.stop()
	select {
	case <-k.done:
	case <-ctx.Done():
	case <-timer.C:
	}
	k.abort()
	<-k.done
	if errors.Is(k.Err(), ErrConflict) {
		return nil
	}
	if _, err := r.delete(OpDelete(k.key, IfMatch(k.version))); !errors.Is(err, ErrConflict) {
		return err
	}
	return nil
}
