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
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// hang is a timeout that only a broken test reaches.
const hang = time.Minute

var ctx = context.Background()

// gateway is a fake gateway, whose methods a test can replace. By default, Pipeline and MultiWatch
// pass their requests to the handlers of the corresponding methods.
type gateway struct {
	address string

	mu       sync.Mutex
	handlers map[string]func(grpc.ServerStream) error
	// calls counts the gRPC calls of each method.
	calls map[string]int
}

func newGateway(t *testing.T) *gateway {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err, nil)
	g := &gateway{address: listener.Addr().String(), handlers: map[string]func(grpc.ServerStream) error{}, calls: map[string]int{}}
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, s grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(s)
		method = strings.TrimPrefix(method, service)
		g.mu.Lock()
		g.calls[method]++
		g.mu.Unlock()
		return g.serve(method, s)
	}))
	go server.Serve(listener)
	t.Cleanup(server.Stop)

	g.set("Pipeline", g.servePipeline)
	g.set("MultiWatch", g.serveMultiWatch)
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
	unary(g, "Touch", func(r *pb.TouchRequest) (any, error) { return &pb.TouchResponse{Version: r.IfMatch}, nil })
	return g
}

func (g *gateway) set(method string, handler func(grpc.ServerStream) error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.handlers[method] = handler
}

func (g *gateway) serve(method string, s grpc.ServerStream) error {
	g.mu.Lock()
	handler := g.handlers[method]
	g.mu.Unlock()
	return handler(s)
}

func (g *gateway) count(method string) int {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.calls[method]
}

// innerStream presents one request of a shared stream as a call.
type innerStream struct {
	grpc.ServerStream
	ctx     context.Context
	request proto.Message
	send    func(any) error
}

func (s innerStream) Context() context.Context { return s.ctx }

func (s innerStream) RecvMsg(request any) error {
	encoded, _ := proto.Marshal(s.request)
	return proto.Unmarshal(encoded, request.(proto.Message))
}

func (s innerStream) SendMsg(response any) error {
	if err := s.ctx.Err(); err != nil {
		return status.FromContextError(err).Err()
	}
	return s.send(response)
}

// sender returns a function with which several goroutines can send to s.
func sender(s grpc.ServerStream) func(any) error {
	var mu sync.Mutex
	return func(response any) error {
		mu.Lock()
		defer mu.Unlock()
		return s.SendMsg(response)
	}
}

func (g *gateway) servePipeline(s grpc.ServerStream) error {
	send := sender(s)
	for err := send(&pb.PipelineResponse{}); ; {
		var request pb.PipelineRequest
		if err = s.RecvMsg(&request); err != nil {
			return err
		}
		for _, call := range request.Calls {
			if call.Cancel {
				continue
			}
			go func(call *pb.PipelineCall) {
				send(&pb.PipelineResponse{Results: []*pb.PipelineResult{g.execute(s.Context(), call)}})
			}(call)
		}
	}
}

func (g *gateway) execute(ctx context.Context, call *pb.PipelineCall) *pb.PipelineResult {
	m, result := call.ProtoReflect(), &pb.PipelineResult{Id: call.Id}
	field := m.WhichOneof(m.Descriptor().Oneofs().Get(0))
	method := strings.TrimSuffix(string(field.Message().Name()), "Request")
	err := g.serve(method, innerStream{ctx: ctx, request: m.Get(field).Message().Interface(), send: func(response any) error {
		m := result.ProtoReflect()
		m.Set(m.Descriptor().Fields().ByName(field.Name()), protoreflect.ValueOf(response.(proto.Message).ProtoReflect()))
		return nil
	}})
	if s := status.Convert(err); err != nil {
		result.Response = &pb.PipelineResult_Error{Error: &pb.PipelineError{Code: int32(s.Code()), Message: s.Message()}}
	}
	return result
}

func (g *gateway) serveMultiWatch(s grpc.ServerStream) error {
	send, cancels := sender(s), map[uint64]context.CancelFunc{}
	for {
		var request pb.MultiWatchRequest
		if err := s.RecvMsg(&request); err != nil {
			return err
		}
		id, method, inner := request.WatchId, "Watch", innerStream{request: request.GetCreate()}
		if request.GetCancel() != nil {
			cancels[id]()
			continue
		} else if lock := request.GetWaitForLock(); lock != nil {
			method, inner.request = "WaitForLock", lock
		}
		inner.ctx, cancels[id] = context.WithCancel(s.Context())
		inner.send = func(update any) error {
			response := &pb.MultiWatchResponse{WatchId: id}
			switch update := update.(type) {
			case *pb.WatchResponse:
				response.Update = &pb.MultiWatchResponse_Response{Response: update}
			case *pb.WaitForLockResponse:
				response.Update = &pb.MultiWatchResponse_Lock{Lock: update}
			case *status.Status:
				response.Update = &pb.MultiWatchResponse_End{End: &pb.WatchEnd{Code: int32(update.Code()), Message: update.Message()}}
			}
			return send(response)
		}
		go func() { inner.send(status.Convert(g.serve(method, inner))) }()
	}
}

func handle[R any](g *gateway, method string, f func(*R, grpc.ServerStream) error) {
	g.set(method, func(s grpc.ServerStream) error {
		request := new(R)
		if err := s.RecvMsg(request); err != nil {
			return err
		}
		return f(request, s)
	})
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
	g.set(method, func(grpc.ServerStream) error { return status.Error(code, message) })
}

func ignore(g *gateway, methods ...string) {
	for _, method := range methods {
		g.set(method, func(s grpc.ServerStream) error {
			<-s.Context().Done()
			return nil
		})
	}
}

// newClient returns a client that starts with the first gateway, and checks at the end of the test
// that Close stops its goroutines.
func newClient(t *testing.T, gateways ...*gateway) *Client {
	var endpoints []string
	for _, g := range gateways {
		endpoints = append(endpoints, g.address)
	}
	c, err := New(endpoints, WithTimeout(hang))
	check(t, err, nil)
	c.next = 0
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

// connect is like newClient, but also waits until the gateway has confirmed the pipeline.
func connect(t *testing.T, gateways ...*gateway) *Client {
	c := newClient(t, gateways...)
	_, err := c.Delete(ctx, "a")
	check(t, err, nil)
	eventually(t, func() bool { return currentPipeline(c).confirmed.Load() })
	return c
}

func currentPipeline(c *Client) *pipeline {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.current.pipeline
}

func eventually(t *testing.T, condition func() bool) {
	t.Helper()
	for start := time.Now(); !condition(); time.Sleep(time.Millisecond) {
		if time.Since(start) > hang {
			t.Fatal("timed out")
		}
	}
}

// start runs f in a goroutine, and returns a channel for its error.
func start[T any](f func() (T, error)) <-chan error {
	result := make(chan error, 1)
	go func() {
		_, err := f()
		result <- err
	}()
	return result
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
