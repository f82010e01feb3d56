package norikv

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// register is the only key of a gateway, whose mutex guards the fields.
type register struct {
	value string
	// version is 0 while the key is missing.
	version, writes uint64
	// loseResponses makes each put time out if the key exists afterward.
	loseResponses bool
}

func newRegister(g *gateway) *register {
	r := &register{}
	compare := func(expected *pb.Version) error {
		if expected != nil && expected.Index != r.version {
			return status.Error(codes.FailedPrecondition, "version mismatch")
		}
		return nil
	}
	unary(g, "Get", func(*pb.GetRequest) (any, error) {
		return &pb.GetResponse{Value: []byte(r.value), Version: &pb.Version{Index: r.version}}, nil
	})
	// applied maps idempotency keys to versions, because an attempt can time out on a busy machine.
	applied := map[string]uint64{}
	unary(g, "Put", func(request *pb.PutRequest) (any, error) {
		var err error
		if applied[request.IdempotencyKey] == 0 {
			if err = compare(request.IfMatch); err == nil {
				r.writes++
				r.value, r.version = string(request.Value), r.writes
				applied[request.IdempotencyKey] = r.version
			}
		}
		if r.loseResponses && r.version != 0 {
			err = status.Error(codes.DeadlineExceeded, "COMMIT_TIMEOUT")
		}
		return &pb.PutResponse{Version: &pb.Version{Index: applied[request.IdempotencyKey]}}, err
	})
	unary(g, "Delete", func(request *pb.DeleteRequest) (any, error) {
		err := compare(request.IfMatch)
		if err == nil {
			r.value, r.version = "", 0
		}
		return &pb.DeleteResponse{}, err
	})
	unary(g, "Touch", func(request *pb.TouchRequest) (any, error) {
		return &pb.TouchResponse{}, compare(request.IfMatch)
	})
	return r
}

func TestKeepAlive(t *testing.T) {
	g := newGateway(t)
	r, c := newRegister(g), newClient(t, g)
	locked := func(f func()) string {
		g.mu.Lock()
		defer g.mu.Unlock()
		f()
		return r.value
	}
	k, err := c.KeepAlive(ctx, "a", []byte("old"), 300*time.Millisecond)
	check(t, err, nil)

	// The key is created again, and the helper recognizes that write despite the lost response.
	locked(func() { r.value, r.version, r.loseResponses = "", 0, true })
	eventually(t, func() bool { err = k.Err(); return locked(func() {}) == "old" && err != nil })
	check(t, err, ErrUnavailable)
	locked(func() { r.loseResponses = false })
	eventually(t, func() bool { err = k.Err(); return !isTransient(err) })
	check(t, err, nil)

	_, err = c.Put(ctx, "a", []byte("new"))
	check(t, err, nil)
	receive(t, k.Done())
	check(t, k.Err(), ErrConflict)
	check(t, k.Close(ctx), nil)
	equal(t, locked(func() {}), "new")
	locked(func() { equal(t, r.writes, 3) })
}

func TestKeepAliveDoesNotAdoptAnEqualValueAfterARenewal(t *testing.T) {
	g := newGateway(t)
	newRegister(g)
	c := newClient(t, g)
	k := &KeepAlive{client: c, key: "a", value: []byte("same"), ttl: time.Hour}
	check(t, k.create(c.newCall(ctx)), nil)
	k.uncertain = true
	check(t, k.renew(c.newCall(ctx)), nil)
	_, err := c.Put(ctx, "a", k.value)
	check(t, err, nil)
	check(t, k.renew(c.newCall(ctx)), ErrConflict)
}
