package norikv

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// echo makes each key its own value.
func echo(g *gateway) {
	unary(g, "Get", func(r *pb.GetRequest) (any, error) { return &pb.GetResponse{Value: r.Key}, nil })
}

// confirmThen makes g confirm each Pipeline stream, and then pass the stream to f.
func confirmThen(g *gateway, f func(grpc.ServerStream) error) {
	g.set("Pipeline", func(s grpc.ServerStream) error {
		s.SendMsg(&pb.PipelineResponse{})
		return f(s)
	})
}

func TestConcurrentCallsShareOneStreamAndGetTheirOwnResults(t *testing.T) {
	g := newGateway(t)
	echo(g)
	c := connect(t, g)
	var results []<-chan error
	for i := 0; i < 2000; i++ {
		key := fmt.Sprint(i)
		results = append(results, start(func() (Entry, error) {
			entry, err := c.Get(ctx, key)
			if err == nil && string(entry.Value) != key {
				err = fmt.Errorf("got %s for %s", entry.Value, key)
			}
			return entry, err
		}))
	}
	for _, result := range results {
		check(t, receive(t, result), nil)
	}
	equal(t, fmt.Sprint(g.count("Pipeline"), g.count("Get")), "1 0")
}

func TestOnlyLargeRequestsAreUnary(t *testing.T) {
	g := newGateway(t)
	c := connect(t, g)
	for i, size := range []int{maxPipelinedBytes - 100, maxPipelinedBytes} {
		_, err := c.Put(ctx, "a", make([]byte, size))
		check(t, err, nil)
		equal(t, g.count("Put"), i)
	}
}

func TestMessagesAreLimitedAndOmitAbandonedCalls(t *testing.T) {
	for size, want := range map[int]int{0: maxMessageCalls, maxPipelinedBytes: maxMessageBytes / maxPipelinedBytes} {
		p, now := &pipeline{open: true, calls: map[uint64]*pipelineCall{}}, time.Now()
		request, _ := proto.Marshal(&pb.PutRequest{Value: make([]byte, size)})
		p.enqueue(&pipelineCall{field: 4, deadline: now}, now)
		for i := 0; i < 2*maxMessageCalls; i++ {
			p.enqueue(&pipelineCall{field: 4, request: request, deadline: now.Add(time.Hour)}, now)
		}
		p.abandon(2, false)
		encoded, more := p.dequeue(nil)
		var message pb.PipelineRequest
		check(t, proto.Unmarshal(encoded, &message), nil)
		first := message.Calls[0]
		equal(t, fmt.Sprint(len(message.Calls), more, first.Id, len(first.GetPut().Value)), fmt.Sprint(want, true, 3, size))
		equal(t, first.TimeoutMs > 3500e3 && first.TimeoutMs <= 3600e3, true)
	}
}

func TestCallsDoNotWaitForTheProbe(t *testing.T) {
	g := newGateway(t)
	ignore(g, "Pipeline")
	_, err := newClient(t, g).Put(ctx, "a", nil)
	check(t, err, nil)
}

func TestWriteIsRepeatedUnchangedAfterItsStreamEnds(t *testing.T) {
	for code, failsOver := range map[codes.Code]bool{
		codes.OK: false, codes.Unauthenticated: false, codes.ResourceExhausted: false, codes.Unavailable: true,
	} {
		t.Run(code.String(), func(t *testing.T) {
			first, second, requests := newGateway(t), newGateway(t), make(chan *pb.PutRequest, 2)
			confirmThen(first, func(s grpc.ServerStream) error {
				for {
					var r pb.PipelineRequest
					if err := s.RecvMsg(&r); err != nil {
						return err
					}
					if put := r.Calls[0].GetPut(); put != nil {
						requests <- put
						return status.Error(code, "OVERLOADED")
					}
					s.SendMsg(&pb.PipelineResponse{Results: []*pb.PipelineResult{first.execute(ctx, r.Calls[0])}})
				}
			})
			for _, g := range []*gateway{first, second} {
				unary(g, "Put", func(r *pb.PutRequest) (any, error) {
					requests <- r
					return &pb.PutResponse{}, nil
				})
			}
			c := connect(t, first, second)
			// The window would move with the clock if the write were known to have been rejected.
			suspend := suspender(c)
			c.now = func(now func() time.Duration) func() time.Duration {
				return func() time.Duration { suspend(time.Second); return now() }
			}(c.now)
			_, err := c.Put(ctx, "a", nil)
			check(t, err, nil)
			equal(t, proto.Equal(receive(t, requests), receive(t, requests)), true)
			equal(t, c.next == 0, failsOver)
		})
	}
}

func TestIdleStreamIsReopenedWithoutAFailover(t *testing.T) {
	g, other := newGateway(t), newGateway(t)
	echo(g)
	confirmThen(g, func(grpc.ServerStream) error { return status.Error(codes.Internal, "reset by a proxy") })
	c := newClient(t, g, other)
	_, err := c.begin()
	check(t, err, nil)
	p := currentPipeline(c)
	eventually(t, p.ended.Load)
	g.set("Pipeline", g.servePipeline)
	eventually(t, func() bool {
		before := g.count("Get")
		_, err := c.Get(ctx, "a")
		check(t, err, nil)
		return g.count("Get") == before
	})
	equal(t, fmt.Sprint(g.count("Pipeline"), other.count("Heartbeat")), "2 0")
}

func TestCallsAreUnaryUntilAPipelineIsConfirmed(t *testing.T) {
	for name, end := range map[string]error{
		"overloaded": status.Error(codes.ResourceExhausted, "OVERLOADED"),
		"silent":     nil,
	} {
		t.Run(name, func(t *testing.T) {
			g, end := newGateway(t), end
			echo(g)
			g.set("Pipeline", func(s grpc.ServerStream) error {
				g.set("Pipeline", g.servePipeline)
				if end == nil {
					<-s.Context().Done()
				}
				return end
			})
			c := newClient(t, g)
			eventually(t, func() bool {
				_, err := c.Get(ctx, "a")
				check(t, err, nil)
				return currentPipeline(c).confirmed.Load()
			})
			equal(t, g.count("Get") > 0, true)
		})
	}
}

// The gateway sends heartbeats but never reads the stream, like a frozen gateway behind a proxy.
func TestBlockedStreamKeepsNoCallerAndIsReplaced(t *testing.T) {
	g := newGateway(t)
	confirmThen(g, func(s grpc.ServerStream) error {
		<-s.Context().Done()
		return nil
	})
	echo(g)
	c := newClient(t, g)
	_, err := c.begin()
	check(t, err, nil)
	p := currentPipeline(c)
	eventually(t, p.confirmed.Load)
	g.set("Pipeline", g.servePipeline)

	short, cancel := context.WithTimeout(ctx, silenceLimit/4)
	defer cancel()
	var results []<-chan error
	for i := 0; i < 200; i++ {
		results = append(results, start(func() (Entry, error) { return c.Get(short, strings.Repeat("a", 10000)) }))
	}
	for _, result := range results {
		check(t, receive(t, result), context.DeadlineExceeded)
	}
	equal(t, len(p.calls), 0)

	c.attemptTimeout = silenceLimit
	_, err = c.Get(ctx, "a")
	check(t, err, nil)
}

func TestMalformedResponsesAreRejected(t *testing.T) {
	p := &pipeline{}
	equal(t, p.distribute([]byte("\x0a\x05\x08")), false)
	equal(t, p.distribute([]byte("\x0a\x01\x08")), false)
	equal(t, p.distribute([]byte("\x0a\x04\x08\x01\x78\x01\x10\x01")), true)
}
