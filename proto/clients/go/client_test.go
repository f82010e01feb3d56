package norikv

import (
	"context"
	"encoding/pem"
	"errors"
	"fmt"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoregistry"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

func TestInvalidArgumentsAreRejectedLocally(t *testing.T) {
	second := func(_ any, err error) error { return err }
	c := newClient(t, &gateway{address: "127.0.0.1:1"})
	for i, err := range []error{
		second(New(nil)),
		second(c.Put(ctx, "a", nil, WithIdempotencyKey("\xff"))),
		second(New([]string{"http://node:7447"})),
		second(New([]string{"a:7447,"})),
		second(New([]string{"node:7447"}, WithTLS(TLS{CAFile: "go.mod"}))),
		second(New([]string{"node:7447"}, WithToken("two\nlines"))),
		second(c.Get(ctx, "a", WithTTL(time.Second))),
		second(c.Put(ctx, "a", nil, WithTTL(-1))),
		second(c.Put(ctx, "a", nil, WithTTL(60))),
		second(c.Touch(ctx, "a", 60)),
		second(c.Touch(ctx, "a", time.Hour, IfAbsent())),
		second(c.KeepAlive(ctx, "a", nil, 60)),
		second(c.Lock(ctx, "a", WithTTL(20*time.Millisecond))),
		second(c.DeletePrefix(ctx, "")),
		second(c.Watch(ctx, strings.Repeat("a", 3<<20))),
		second(c.Txn(ctx, []Op{OpGet("a")})),
		second(c.Batch(ctx, []Op{{}})),
		second(c.Batch(ctx, []Op{OpGet("a"), OpDelete("a")})),
	} {
		if e := (*Error)(nil); !errors.As(err, &e) || e.Code != codes.InvalidArgument {
			t.Errorf("case %d: got error %v", i, err)
		}
	}
}

func TestEndpointsMayBeSeparatedByCommas(t *testing.T) {
	c, err := New([]string{"a:1, b:2", "c:3"})
	check(t, err, nil)
	defer c.Close()
	equal(t, fmt.Sprint(c.endpoints), "[a:1 b:2 c:3]")
}

func TestClientsSpreadOverTheEndpoints(t *testing.T) {
	seen := map[int]bool{}
	for i := 0; i < 200; i++ {
		c, err := New([]string{"a:1", "b:1", "c:1"})
		check(t, err, nil)
		seen[c.next] = true
		c.Close()
	}
	equal(t, len(seen), 3)
}

func TestErrorIdentifiesAnHTTPPort(t *testing.T) {
	server := httptest.NewServer(nil)
	defer server.Close()
	short, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	_, err := newClient(t, &gateway{address: server.Listener.Addr().String()}).Get(short, "a")
	check(t, err, ErrUnavailable)
	if !strings.Contains(err.Error(), "this is an HTTP port") {
		t.Errorf("got error %v", err)
	}
}

func TestPublicProtobufNamesRemainAvailable(t *testing.T) {
	_, err := protoregistry.GlobalFiles.FindFileByPath("norikv/v1/kv.proto")
	check(t, err, protoregistry.NotFound)
	_, err = protoregistry.GlobalFiles.FindDescriptorByName("norikv.v1.PutRequest")
	check(t, err, protoregistry.NotFound)
}

func TestDeadlineAndCancellation(t *testing.T) {
	g := newGateway(t)
	c := newClient(t, g)
	fail(g, "Get", codes.ResourceExhausted, "OVERLOADED")
	short, cancel := context.WithTimeout(ctx, 100*time.Millisecond)
	defer cancel()
	_, err := c.Get(short, "a")
	check(t, err, ErrUnavailable)
	check(t, err, context.DeadlineExceeded)

	canceled, cancel := context.WithCancel(ctx)
	time.AfterFunc(50*time.Millisecond, cancel)
	_, err = c.Get(canceled, "a")
	check(t, err, context.Canceled)
}

func TestWriteIsRepeatedUnchangedOnTheNextGateway(t *testing.T) {
	first, second := newGateway(t), newGateway(t)
	requests := make(chan string, 2)
	for g, err := range map[*gateway]error{first: status.Error(codes.Unavailable, "reset"), second: nil} {
		err := err
		unary(g, "Put", func(r *pb.PutRequest) (any, error) {
			requests <- fmt.Sprint(r.IdempotencyKey, r.RetryUntilMs)
			return &pb.PutResponse{}, err
		})
	}
	_, err := newClient(t, first, second).Put(ctx, "a", nil)
	check(t, err, nil)
	equal(t, receive(t, requests), receive(t, requests))
}

func TestWriteIsSentIfGetTimeIsRejected(t *testing.T) {
	g := newGateway(t)
	fail(g, "GetTime", codes.PermissionDenied, "denied by a proxy")
	_, err := newClient(t, g).Put(ctx, "a", nil)
	check(t, err, nil)
}

func TestUnreadableTLSFilesAreRetried(t *testing.T) {
	server := httptest.NewTLSServer(nil)
	server.Close()
	file := filepath.Join(t.TempDir(), "ca.pem")
	block := &pem.Block{Type: "CERTIFICATE", Bytes: server.Certificate().Raw}
	check(t, os.WriteFile(file, pem.EncodeToMemory(block), 0o600), nil)
	c, err := New([]string{newGateway(t).address}, WithTLS(TLS{CAFile: file}))
	check(t, err, nil)
	defer c.Close()
	check(t, os.Remove(file), nil)

	short, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()
	_, err = c.Get(short, "a")
	check(t, err, context.DeadlineExceeded)
	equal(t, strings.Contains(err.Error(), file), true)
}

func TestSilentGatewayIsReplaced(t *testing.T) {
	silent := newGateway(t)
	ignore(silent, "Heartbeat", "Pipeline", "GetTime", "Put")
	_, err := newClient(t, silent, newGateway(t)).Put(ctx, "a", nil)
	check(t, err, nil)
}

func TestBufferedEventsDoNotHideASilentGateway(t *testing.T) {
	silent, healthy := newGateway(t), newGateway(t)
	ignore(silent, "Heartbeat", "GetTime")
	handle(silent, "Watch", func(_ *pb.WatchRequest, s grpc.ServerStream) error {
		s.SendMsg(&pb.WatchResponse{Synced: true, ResumeToken: []byte("token")})
		for i := 0; i < 1000; i++ {
			s.SendMsg(&pb.WatchResponse{Events: []*pb.Event{{}}})
		}
		<-s.Context().Done()
		return nil
	})
	c := newClient(t, silent, healthy)
	w, err := c.Watch(ctx, "a")
	check(t, err, nil)
	go func() {
		for range w.Updates() {
			time.Sleep(100 * time.Millisecond)
		}
	}()
	_, err = c.Put(ctx, "a", nil)
	check(t, err, nil)
}

func TestBatchIsSplitAndRetriesOnlyFailedOperations(t *testing.T) {
	g := newGateway(t)
	sizes := make(chan int, 10)
	unary(g, "Batch", func(r *pb.BatchRequest) (any, error) {
		sizes <- len(r.Ops)
		response := &pb.BatchResponse{}
		for _, op := range r.Ops {
			result := &pb.OpResult{}
			if key := string(op.GetPut().Key); key == "7" && len(r.Ops) > 1 {
				result.Code, result.Message = int32(codes.ResourceExhausted), "OVERLOADED"
			} else if key == "1001" {
				result.Code, result.Message = int32(codes.FailedPrecondition), "version mismatch"
			}
			response.Results = append(response.Results, result)
		}
		return response, nil
	})
	var ops []Op
	for i := 0; i < 1005; i++ {
		ops = append(ops, OpPut(fmt.Sprint(i), nil))
	}
	results, err := newClient(t, g).Batch(ctx, append(ops, OpPut("large", make([]byte, 1<<20))))
	check(t, err, ErrConflict)
	check(t, results[7].Err, nil)
	check(t, results[1001].Err, ErrConflict)
	for _, want := range []int{1000, 1, 5, 1} {
		equal(t, receive(t, sizes), want)
	}
}

func TestKeepTTLOnAMissingKeyIsAConflict(t *testing.T) {
	g := newGateway(t)
	fail(g, "Put", codes.FailedPrecondition, "the key does not exist; injected")
	_, err := newClient(t, g).Put(ctx, "a", nil, KeepTTL())
	check(t, err, ErrConflict)
}

func TestScanReportsALostSnapshot(t *testing.T) {
	g := newGateway(t)
	unary(g, "Scan", func(r *pb.ScanRequest) (any, error) {
		if len(r.PageToken) > 0 {
			return nil, status.Error(codes.OutOfRange, "SNAPSHOT_LOST: injected")
		}
		return &pb.ScanResponse{Items: []*pb.KeyValue{{}}, NextPageToken: []byte("1"), IsSnapshot: r.PreferSnapshot}, nil
	})
	c := newClient(t, g)
	scanner := c.Scan(ctx, Prefix("{a}"))
	equal(t, scanner.Next() && scanner.IsSnapshot(), true)
	equal(t, scanner.Next(), false)
	check(t, scanner.Err(), ErrSnapshotLost)
	scanner = c.Scan(ctx, Prefix("{a}"), WithoutSnapshot())
	equal(t, scanner.Next() && !scanner.IsSnapshot(), true)
}

func TestWatchResumesAndResets(t *testing.T) {
	events := func(token string, synced bool, keys ...string) *pb.WatchResponse {
		response := &pb.WatchResponse{ResumeToken: []byte(token), Synced: synced}
		for _, key := range keys {
			response.Events = append(response.Events, &pb.Event{Kv: &pb.KeyValue{Key: []byte(key)}})
		}
		return response
	}
	script := make(chan func(*pb.WatchRequest, grpc.ServerStream) error, 3)
	expect := func(token string, end codes.Code, responses ...*pb.WatchResponse) {
		script <- func(r *pb.WatchRequest, s grpc.ServerStream) error {
			if string(r.ResumeToken) != token || r.SendInitialState != (token == "") {
				t.Errorf("got request %v, want token %q", r, token)
			}
			for _, response := range responses {
				s.SendMsg(response)
			}
			return status.Error(end, "injected")
		}
	}
	expect("", codes.Unavailable, events("", false, "b"), events("1", true, "a"), events("", false, "c"))
	expect("1", codes.OutOfRange, events("2", true, "c", "d"))
	expect("", codes.PermissionDenied, events("3", true, "c"))
	g := newGateway(t)
	handle(g, "Watch", func(r *pb.WatchRequest, s grpc.ServerStream) error { return (<-script)(r, s) })

	w, err := newClient(t, g).WatchRange(ctx, Range{})
	check(t, err, nil)
	got := ""
	for update := range w.Updates() {
		got += fmt.Sprint(" ", update.Reset, ":")
		for _, event := range update.Events {
			got += event.Key
		}
	}
	equal(t, got, " true:ab false:c false:d true:c")
	equal(t, status.Code(w.Err()), codes.PermissionDenied)
	equal(t, string(w.ResumeToken()), "3")
}

func TestWatchEndsWithItsContextOrClose(t *testing.T) {
	c := newClient(t, newGateway(t))
	canceled, cancel := context.WithCancel(ctx)
	w, err := c.Watch(canceled, "a", WithoutInitialState())
	cancel()
	check(t, err, nil)
	receive(t, w.Updates())
	check(t, w.Err(), context.Canceled)

	w, err = c.Watch(ctx, "a")
	check(t, err, nil)
	w.Close()
	check(t, w.Err(), nil)
}

func TestCloseStopsEverything(t *testing.T) {
	g := newGateway(t)
	c := newClient(t, g)
	w, err := c.Watch(ctx, "a")
	check(t, err, nil)
	l, err := c.Lock(ctx, "a")
	check(t, err, nil)
	k, err := c.KeepAlive(ctx, "a", nil, time.Hour)
	check(t, err, nil)
	started, result := make(chan bool), make(chan error)
	handle(g, "Get", func(_ *pb.GetRequest, s grpc.ServerStream) error {
		close(started)
		<-s.Context().Done()
		return nil
	})
	go func() {
		_, err := c.Get(ctx, "a")
		result <- err
	}()
	receive(t, started)

	c.Close()
	check(t, receive(t, result), ErrClosed)
	check(t, w.Err(), ErrClosed)
	check(t, l.Err(), ErrLockLost)
	check(t, k.Close(ctx), ErrClosed)
}
