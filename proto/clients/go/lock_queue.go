package norikv

import (
	"container/list"
	"context"
	"errors"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// lockQueue has the waiters of one lock in order of arrival. They share one place in the gateway's
// queue, whose turns go to the oldest waiter.
type lockQueue struct {
	client *Client
	key    string
	cancel context.CancelFunc

	// The oldest waiter receives from turns, and then sends the result of its write to outcomes.
	turns    chan struct{}
	outcomes chan error
	// failed is closed after a permanent failure, which is then in status.
	failed chan struct{}

	// client.mu guards the fields below. Each element of waiters is a channel, which is closed when
	// its waiter becomes the oldest.
	waiters list.List
	// status is the result of a wait that ends now. It is ErrConflict if the latest evidence is that
	// the lock is held.
	status error
}

// waitForLock calls create on each turn, until it succeeds or fails permanently, or ctx ends.
func (c *Client) waitForLock(ctx context.Context, key string, create func() error) error {
	oldest := make(chan struct{})
	q, place, err := c.joinLockQueue(key, oldest)
	if err != nil {
		return err
	}
	for turns := (chan struct{})(nil); ; {
		select {
		case <-oldest:
			oldest, turns = nil, q.turns
			continue
		case <-turns:
			err := create()
			retry := errors.Is(err, ErrConflict) || isTransient(err)
			if retry && ctx.Err() == nil {
				q.outcomes <- err
				continue
			}
			// The waiter leaves first, so that the queue knows whether others remain.
			q.leave(place)
			q.outcomes <- err
			return err
		case <-ctx.Done():
		case <-q.failed:
		}
		status := q.leave(place)
		if err := c.interruption(ctx); err != nil {
			return err
		}
		return status
	}
}

func (c *Client) joinLockQueue(key string, oldest chan struct{}) (*lockQueue, *list.Element, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.ctx.Err() != nil {
		return nil, nil, ErrClosed
	}
	q := c.lockQueues[key]
	if q == nil {
		ctx, cancel := context.WithCancel(c.ctx)
		s := c.newStream(ctx, &pb.MultiWatchRequest{Action: &pb.MultiWatchRequest_WaitForLock{
			WaitForLock: &pb.WaitForLockRequest{Key: []byte(key)},
		}})
		q = &lockQueue{
			client:   c,
			key:      key,
			cancel:   cancel,
			turns:    make(chan struct{}),
			outcomes: make(chan error, 1),
			failed:   make(chan struct{}),
			status:   s.timeoutError(),
		}
		c.lockQueues[key] = q
		c.spawnLocked(func() { q.run(s) })
		close(oldest)
	}
	return q, q.waiters.PushBack(oldest), nil
}

// leave removes a waiter, and returns the status. The queue ends with its last waiter.
func (q *lockQueue) leave(place *list.Element) error {
	q.client.mu.Lock()
	defer q.client.mu.Unlock()
	wasOldest := place == q.waiters.Front()
	q.waiters.Remove(place)
	if q.waiters.Len() == 0 {
		q.closeLocked()
	} else if wasOldest {
		close(q.waiters.Front().Value.(chan struct{}))
	}
	return q.status
}

func (q *lockQueue) closeLocked() {
	if q.client.lockQueues[q.key] == q {
		delete(q.client.lockQueues, q.key)
	}
	q.cancel()
}

func (q *lockQueue) setStatus(status error) {
	q.client.mu.Lock()
	defer q.client.mu.Unlock()
	q.status = status
}

// run keeps a place in the gateway's queue until the last waiter has left or the wait fails.
func (q *lockQueue) run(s *stream) {
	defer s.disconnect()
	var err error
	for err == nil {
		if err = q.step(s); err != nil {
			q.setStatus(s.timeoutError())
			err = s.reconnect(err)
		}
	}
	q.client.mu.Lock()
	defer q.client.mu.Unlock()
	q.status = err
	q.closeLocked()
	close(q.failed)
}

// step handles one response. After an error, the stream is disconnected.
func (q *lockQueue) step(s *stream) error {
	response, err := s.receive()
	if err != nil {
		return err
	}
	switch response.GetLock().GetState() {
	case pb.WaitForLockResponse_UNKNOWN:
		q.setStatus(s.timeoutError())
	case pb.WaitForLockResponse_QUEUED:
		s.progress()
		q.setStatus(ErrConflict)
	case pb.WaitForLockResponse_TURN:
		s.progress()
		return q.useTurn(s)
	}
	return nil
}

// useTurn lets the oldest waiter write the key. If that waiter gives up, the next one gets the turn.
func (q *lockQueue) useTurn(s *stream) error {
	for {
		select {
		case q.turns <- struct{}{}:
		case <-s.ctx.Done():
			s.disconnect()
			return s.ctx.Err()
		}
		switch err := <-q.outcomes; {
		case err == nil:
			// The remaining waiters join the gateway's queue at its end, behind the other clients.
			s.disconnect()
			q.setStatus(ErrConflict)
			return s.ctx.Err()
		case errors.Is(err, ErrConflict):
			q.setStatus(ErrConflict)
			return nil
		case isTransient(err):
			// The heartbeats that followed the turn do not mean that the lock is held.
			s.disconnect()
			s.last = err.(*Error)
			return err
		}
	}
}
