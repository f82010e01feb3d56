package norikv

import (
	"context"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// suspender returns a function that advances c's clock without firing timers, as a suspend does.
func suspender(c *Client) func(time.Duration) {
	var offset atomic.Int64
	c.now = func() time.Duration { return uptime() + time.Duration(offset.Load()) }
	return func(d time.Duration) { offset.Add(int64(d)) }
}

func TestLeaseEndsDuringSuspend(t *testing.T) {
	for name, observe := range map[string]func(*testing.T, *Lock){
		"Err":          func(t *testing.T, l *Lock) { check(t, l.Err(), ErrLockLost) },
		"Context.Err":  func(t *testing.T, l *Lock) { check(t, l.Context().Err(), context.Canceled) },
		"Context.Done": func(t *testing.T, l *Lock) { receive(t, l.Context().Done()) },
	} {
		t.Run(name, func(t *testing.T) {
			c := newClient(t, newGateway(t))
			suspend := suspender(c)
			l, err := c.Lock(ctx, "a", WithTTL(time.Hour))
			check(t, err, nil)
			check(t, l.Err(), nil)
			suspend(55 * time.Minute)
			observe(t, l)
			check(t, l.Unlock(ctx), ErrLockLost)
		})
	}
}

func TestLockIsRenewedAfterShortSuspend(t *testing.T) {
	g := newGateway(t)
	c := newClient(t, g)
	suspend := suspender(c)
	l, err := c.Lock(ctx, "a", WithTTL(time.Hour))
	check(t, err, nil)
	renewed := make(chan *pb.TouchRequest, 1)
	unary(g, "Touch", func(r *pb.TouchRequest) (any, error) {
		renewed <- r
		return &pb.TouchResponse{Version: r.IfMatch}, nil
	})
	suspend(30 * time.Minute)
	r := receive(t, renewed)
	equal(t, fmt.Sprintf("%d %d %q", r.IfMatch.Index, r.TtlMs, r.IdempotencyKey), `1 3600000 ""`)
	check(t, l.Unlock(ctx), nil)
}

func TestLostLockReportsWhyItsRenewalWasRejected(t *testing.T) {
	g := newGateway(t)
	fail(g, "Touch", codes.Unimplemented, "injected")
	c := newClient(t, g)
	suspend := suspender(c)
	l, err := c.Lock(ctx, "a", WithTTL(time.Hour))
	check(t, err, nil)
	suspend(30 * time.Minute)
	eventually(t, func() bool {
		l.mu.Lock()
		defer l.mu.Unlock()
		return l.rejection != nil
	})
	suspend(30 * time.Minute)
	check(t, l.Err(), ErrLockLost)
	equal(t, strings.Contains(l.Err().Error(), "Unimplemented: injected"), true)
}

func TestPendingTxnDoesNotDelayTheRenewalOrTheRelease(t *testing.T) {
	g, started, renewed := newGateway(t), make(chan struct{}, 1), make(chan struct{}, 1)
	g.set("Txn", func(s grpc.ServerStream) error {
		notify(started)
		<-s.Context().Done()
		return nil
	})
	unary(g, "Touch", func(r *pb.TouchRequest) (any, error) {
		notify(renewed)
		return &pb.TouchResponse{Version: r.IfMatch}, nil
	})
	c := newClient(t, g)
	suspend := suspender(c)
	l, err := c.Lock(ctx, "a", WithTTL(time.Hour))
	check(t, err, nil)
	result := start(func() ([]Result, error) { return l.Txn(l.Context(), nil) })
	receive(t, started)
	suspend(30 * time.Minute)
	receive(t, renewed)
	check(t, l.Unlock(ctx), nil)
	check(t, receive(t, result), context.Canceled)
}

func TestHeldLockIsNotAnOutage(t *testing.T) {
	g := newGateway(t)
	c := newClient(t, g)
	repeat(g, "WaitForLock", &pb.WaitForLockResponse{State: pb.WaitForLockResponse_QUEUED})
	fail(g, "Put", codes.FailedPrecondition, "version mismatch: expected 0.0, found 1.1")
	_, err := c.TryLock(ctx, "a")
	check(t, err, ErrLockHeld)

	lockForOneSecond := func() error {
		short, cancel := context.WithTimeout(ctx, time.Second)
		defer cancel()
		_, err := c.Lock(short, "a")
		check(t, err, context.DeadlineExceeded)
		return err
	}
	check(t, lockForOneSecond(), ErrLockHeld)
	fail(g, "WaitForLock", codes.Unavailable, "QUORUM_UNAVAILABLE")
	fail(g, "Put", codes.Unavailable, "QUORUM_UNAVAILABLE")
	check(t, lockForOneSecond(), ErrUnavailable)
}

func waiterCount(c *Client, key string) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if q := c.lockQueues[key]; q != nil {
		return q.waiters.Len()
	}
	return 0
}

func TestWaitersShareOnePlaceAndAcquireInOrder(t *testing.T) {
	g, turns, holders := newGateway(t), make(chan bool), make(chan string, 1)
	var places atomic.Int32
	handle(g, "WaitForLock", func(_ *pb.WaitForLockRequest, s grpc.ServerStream) error {
		places.Add(1)
		for {
			s.SendMsg(&pb.WaitForLockResponse{State: pb.WaitForLockResponse_QUEUED})
			select {
			case <-turns:
				s.SendMsg(&pb.WaitForLockResponse{State: pb.WaitForLockResponse_TURN})
				<-s.Context().Done()
				return nil
			case <-time.After(heartbeatInterval):
			}
		}
	})
	unary(g, "Put", func(r *pb.PutRequest) (any, error) {
		holders <- string(r.Value)
		return &pb.PutResponse{Version: &pb.Version{Term: 1, Index: 1}}, nil
	})
	c := newClient(t, g)
	canceled, cancel := context.WithCancel(ctx)
	var results []<-chan error
	for i, ctx := range []context.Context{canceled, ctx, canceled, ctx, ctx} {
		ctx, value := ctx, WithValue([]byte(fmt.Sprint(i)))
		results = append(results, start(func() (*Lock, error) { return c.Lock(ctx, "a", value) }))
		eventually(t, func() bool { return waiterCount(c, "a") == i+1 })
	}
	cancel()
	check(t, receive(t, results[0]), context.Canceled)
	check(t, receive(t, results[2]), context.Canceled)
	for _, i := range []int{1, 3, 4} {
		turns <- true
		equal(t, receive(t, holders), fmt.Sprint(i))
		check(t, receive(t, results[i]), nil)
	}
	equal(t, places.Load(), 3)
	equal(t, g.count("WaitForLock"), 0)
	equal(t, waiterCount(c, "a"), 0)
}

func TestLockWaitDoesNotNeedThePipeline(t *testing.T) {
	g := newGateway(t)
	ignore(g, "Pipeline")
	c := newClient(t, g)
	check(t, receive(t, start(func() (*Lock, error) { return c.Lock(ctx, "a") })), nil)
}

func TestPermanentFailureEndsAllWaiters(t *testing.T) {
	g, deny := newGateway(t), make(chan bool)
	g.set("WaitForLock", func(grpc.ServerStream) error {
		<-deny
		return status.Error(codes.PermissionDenied, "injected")
	})
	c := newClient(t, g)
	lock := func() (*Lock, error) { return c.Lock(ctx, "a") }
	results := []<-chan error{start(lock), start(lock)}
	eventually(t, func() bool { return waiterCount(c, "a") == 2 })
	close(deny)
	for _, result := range results {
		equal(t, status.Code(receive(t, result)), codes.PermissionDenied)
	}
}

func TestGuardedTxn(t *testing.T) {
	g := newGateway(t)
	l, err := newClient(t, g).Lock(ctx, "{a}lock", WithTTL(time.Hour))
	check(t, err, nil)
	txn := func(failed int, code codes.Code) ([]Result, error) {
		unary(g, "Txn", func(r *pb.TxnRequest) (any, error) {
			if guard := r.Ops[1].GetCheck(); string(guard.GetKey()) != "{a}lock" || guard.IfMatch.GetIndex() != 1 {
				t.Errorf("got guard %v", guard)
			}
			response := &pb.TxnResponse{Succeeded: failed < 0, Results: []*pb.OpResult{{}, {}}}
			if failed >= 0 {
				response.Results[failed].Code = int32(code)
			}
			return response, nil
		})
		return l.Txn(ctx, []Op{OpPut("{a}data", nil, IfAbsent())})
	}
	results, err := txn(-1, codes.OK)
	check(t, err, nil)
	equal(t, len(results), 1)
	_, err = txn(1, codes.InvalidArgument)
	equal(t, status.Code(err), codes.InvalidArgument)
	_, err = txn(0, codes.FailedPrecondition)
	check(t, err, ErrConflict)
	check(t, l.Err(), nil)
	_, err = txn(1, codes.FailedPrecondition)
	check(t, err, ErrLockLost)
	check(t, l.Context().Err(), context.Canceled)
	for i := 0; i < 20; i++ {
		_, err = l.Txn(l.Context(), nil)
		check(t, err, ErrLockLost)
	}
}

func TestGuardedTxnCannotChangeTheLock(t *testing.T) {
	g := newGateway(t)
	l, err := newClient(t, g).Lock(ctx, "a", WithTTL(time.Hour))
	check(t, err, nil)
	unary(g, "Txn", func(*pb.TxnRequest) (any, error) {
		return &pb.TxnResponse{Succeeded: true, Results: []*pb.OpResult{{}, {}}}, nil
	})
	for _, op := range []Op{OpPut("a", nil), OpDelete("a"), OpTouch("a", time.Second)} {
		_, err = l.Txn(ctx, []Op{op})
		equal(t, status.Code(err), codes.InvalidArgument)
	}
	equal(t, g.count("Txn"), 0)
	check(t, l.Unlock(ctx), nil)
}

func TestUnlockWithTheContextOfTheLock(t *testing.T) {
	l, err := newClient(t, newGateway(t)).Lock(ctx, "a")
	check(t, err, nil)
	work, cancel := context.WithTimeout(l.Context(), hang)
	defer cancel()
	check(t, l.Unlock(work), nil)
	check(t, work.Err(), context.Canceled)
}
