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

func newRegister(g *gateway, hasTouch bool) *register {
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
	unary(g, "Put", func(request *pb.PutRequest) (any, error) {
		err := compare(request.IfMatch)
		if err == nil {
			r.writes++
			r.value, r.version = string(request.Value), r.writes
		}
		if r.loseResponses && r.version != 0 {
			err = status.Error(codes.DeadlineExceeded, "COMMIT_TIMEOUT")
		}
		return &pb.PutResponse{Version: &pb.Version{Index: r.version}}, err
	})
	unary(g, "Delete", func(request *pb.DeleteRequest) (any, error) {
		err := compare(request.IfMatch)
		if err == nil {
			r.value, r.version = "", 0
		}
		return &pb.DeleteResponse{}, err
	})
	if hasTouch {
		unary(g, "Touch", func(request *pb.TouchRequest) (any, error) {
			return &pb.TouchResponse{}, compare(request.IfMatch)
		})
	}
	return r
}

func TestKeepAlive(t *testing.T) {
	for name, create := range map[string]func(*testing.T) *gateway{"current": newGateway, "legacy": newLegacyGateway} {
		t.Run(name, func(t *testing.T) {
			g := create(t)
			r, c := newRegister(g, name == "current"), newClient(t, g)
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
			eventually(t, func() bool { return locked(func() {}) == "old" && k.Err() != nil })
			check(t, k.Err(), ErrUnavailable)
			locked(func() { r.loseResponses = false })
			eventually(t, func() bool { return !isTransient(k.Err()) })
			check(t, k.Err(), nil)

			_, err = c.Put(ctx, "a", []byte("new"))
			check(t, err, nil)
			receive(t, k.Done())
			check(t, k.Err(), ErrConflict)
			check(t, k.Close(ctx), nil)
			equal(t, locked(func() {}), "new")
			if name == "current" {
				equal(t, r.writes, 3)
			}
		})
	}
}
