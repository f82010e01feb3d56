package norikv

import (
	"context"
	"errors"
	"net"
	"runtime"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// hang is a timeout that only a broken test reaches.
const hang = time.Minute

var ctx = context.Background()

// gateway is a fake gateway, whose methods a test can replace.
type gateway struct {
	address string

	mu       sync.Mutex
	handlers map[string]func(grpc.ServerStream) error
}

func newGateway(t *testing.T) *gateway {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err, nil)
	g := &gateway{address: listener.Addr().String(), handlers: map[string]func(grpc.ServerStream) error{}}
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(s)
		g.mu.Lock()
		handler := g.handlers[strings.TrimPrefix(method, service)]
		g.mu.Unlock()
		return handler(s)
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)

	repeat(g, "Heartbeat", &pb.HeartbeatResponse{})
	repeat(g, "WaitForLock", &pb.WaitForLockResponse{State: pb.WaitForLockResponse_TURN})
	repeat(g, "Watch", &pb.WatchResponse{Synced: true, ResumeToken: []byte("token")})
	unary(g, "GetTime", func(*pb.GetTimeRequest) (any, error) {
		return &pb.GetTimeResponse{TimeMs: 1e9, IdempotencyTtlMs: 3600e3}, nil
	})
	unary(g, "Put", func(r *pb.PutRequest) (any, error) {
		return &pb.PutResponse{Version: &pb.Version{Term: 1, Index: r.IfMatch.GetIndex() + 1}}, nil
	})
	unary(g, "Delete", func(*pb.DeleteRequest) (any, error) { return &pb.DeleteResponse{}, nil })
	return g
}

func handle[R any](g *gateway, method string, f func(*R, grpc.ServerStream) error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.handlers[method] = func(s grpc.ServerStream) error {
		request := new(R)
		if err := s.RecvMsg(request); err != nil {
			return err
		}
		return f(request, s)
	}
}

// unary handles a method with f, which runs for one request at a time.
func unary[R any](g *gateway, method string, f func(*R) (any, error)) {
	handle(g, method, func(request *R, s grpc.ServerStream) error {
		g.mu.Lock()
		defer g.mu.Unlock()
		response, err := f(request)
		if err != nil {
			return err
		}
		return s.SendMsg(response)
	})
}

func repeat(g *gateway, method string, response any) {
	handle(g, method, func(_ *pb.GetTimeRequest, s grpc.ServerStream) error {
		for s.SendMsg(response) == nil {
			time.Sleep(heartbeatInterval / 5)
		}
		return nil
	})
}

func fail(g *gateway, method string, code codes.Code, message string) {
	unary(g, method, func(*pb.GetTimeRequest) (any, error) { return nil, status.Error(code, message) })
}

func ignore(g *gateway, methods ...string) {
	for _, method := range methods {
		handle(g, method, func(_ *pb.GetTimeRequest, s grpc.ServerStream) error {
			<-s.Context().Done()
			return nil
		})
	}
}

// newClient returns a client, and checks at the end of the test that Close stops its goroutines.
func newClient(t *testing.T, gateways ...*gateway) *Client {
	var endpoints []string
	for _, g := range gateways {
		endpoints = append(endpoints, g.address)
	}
	c, err := New(endpoints, WithTimeout(hang))
	check(t, err, nil)
	t.Cleanup(func() {
		c.Close()
		// gRPC does not wait for its own goroutines.
		for start := time.Now(); ; time.Sleep(10 * time.Millisecond) {
			buffer := make([]byte, 1<<20)
			stacks := string(buffer[:runtime.Stack(buffer, true)])
			if !strings.Contains(stacks, "spawnLocked") && !strings.Contains(stacks, "http2Client") {
				return
			}
			if time.Since(start) > hang {
				t.Fatalf("goroutines remain after Close:\n%s", stacks)
			}
		}
	})
	return c
}

func check(t *testing.T, err, want error) {
	t.Helper()
	if !errors.Is(err, want) {
		t.Fatalf("got error %v, want %v", err, want)
	}
}

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func receive[T any](t *testing.T, c <-chan T) T {
	t.Helper()
	select {
	case value := <-c:
		return value
	case <-time.After(hang):
		t.Fatal("timed out")
		panic("unreachable")
	}
}
