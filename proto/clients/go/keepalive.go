package norikv

import (
	"context"
	"errors"
	"sync"
	"time"
)

// KeepAlive rewrites a key in the background, so that the key exists for as long as the process
// runs. It is safe for concurrent use.
type KeepAlive struct {
	client *Client
	put    Op

	// stop prevents further writes, and abort also cancels a write in progress.
	stop, abort context.CancelFunc
	done        chan struct{}

	mu      sync.Mutex
	version Version
	err     error
}

// KeepAlive writes a key with a TTL, and then repeats the write after every third of the TTL. It
// retries every failure of those later writes, so it re-creates a key that has expired during an
// outage. The context applies only to the first write, and the caller must call [KeepAlive.Close].
func (c *Client) KeepAlive(ctx context.Context, key string, value []byte, ttl time.Duration) (*KeepAlive, error) {
	if ttl <= 0 {
		return nil, invalidf("the TTL of a keep-alive key must be positive")
	}
	put := OpPut(key, append([]byte(nil), value...), WithTTL(ttl))
	sent := c.now()
	version, err := c.newCall(ctx).put(put)
	if err != nil {
		return nil, err
	}
	writing, abort := context.WithCancel(c.ctx)
	running, stop := context.WithCancel(writing)
	k := &KeepAlive{client: c, put: put, stop: stop, abort: abort, done: make(chan struct{}), version: version}
	if err := c.spawn(func() { k.run(running, writing, sent) }); err != nil {
		return nil, err
	}
	return k, nil
}

func (k *KeepAlive) run(running, writing context.Context, sent time.Duration) {
	defer close(k.done)
	c, ttl := k.client, k.put.ttl
	for due := sent + ttl/3; c.sleepUntil(running, due); {
		due = c.now() + ttl/3
		version, err := c.newRenewal(writing, ttl, shorter(ttl, c.timeout)).put(k.put)
		k.mu.Lock()
		if k.err = err; err == nil {
			k.version = version
		} else {
			due = c.now() + shorter(ttl/10, maxBackoff)
		}
		k.mu.Unlock()
	}
}

// Err returns the error of the latest write, or nil if that write succeeded. After an error, the key
// may be missing until a later write succeeds.
func (k *KeepAlive) Err() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.err
}

// Close stops the writes and deletes the key, unless another client has written it since. During an
// outage, it gives up when ctx, the TTL or the client's timeout ends, and the key expires.
func (k *KeepAlive) Close(ctx context.Context) error {
	ttl := k.put.ttl
	r := k.client.newRenewal(ctx, ttl, shorter(ttl, time.Until(k.client.newCall(ctx).deadline)))
	timer := time.NewTimer(time.Until(r.deadline))
	defer timer.Stop()

	// A write in progress may finish, because the delete needs its version.
	k.stop()
	select {
	case <-k.done:
	case <-ctx.Done():
	case <-timer.C:
	}
	k.abort()
	<-k.done
	if _, err := r.delete(OpDelete(k.put.key, IfMatch(k.version))); !errors.Is(err, ErrConflict) {
		return err
	}
	return nil
}
