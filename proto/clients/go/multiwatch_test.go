package norikv

import (
	"fmt"
	"strconv"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

func TestWatchesShareOneStreamAndOneHeartbeat(t *testing.T) {
	g := newGateway(t)
	var open, withHeartbeats atomic.Int32
	handle(g, "Watch", func(r *pb.WatchRequest, s grpc.ServerStream) error {
		open.Add(1)
		defer open.Add(-1)
		s.SendMsg(&pb.WatchResponse{Synced: true, ResumeToken: []byte("token"),
			Events: []*pb.Event{{Kv: &pb.KeyValue{Key: r.GetKey()}}}})
		if r.HeartbeatIntervalMs != 0 {
			withHeartbeats.Add(1)
			for s.SendMsg(&pb.WatchResponse{}) == nil {
				time.Sleep(heartbeatInterval / 5)
			}
		}
		<-s.Context().Done()
		return nil
	})
	c := newClient(t, g)
	var watchers []*Watcher
	for i := 0; i < 100; i++ {
		w, err := c.Watch(ctx, fmt.Sprint(i))
		check(t, err, nil)
		equal(t, receive(t, w.Updates()).Events[0].Key, fmt.Sprint(i))
		watchers = append(watchers, w)
	}
	equal(t, fmt.Sprint(g.count("MultiWatch"), g.count("Watch"), withHeartbeats.Load()), "1 0 1")
	for i, w := range watchers {
		w.Close()
		eventually(t, func() bool { return int(open.Load()) == len(watchers)-i-1 })
	}
}

func TestSlowWatchIsSuspendedAndResumed(t *testing.T) {
	const events = 40
	g, suspended, written := newGateway(t), make(chan bool, events), make(chan bool)
	handle(g, "Watch", func(r *pb.WatchRequest, s grpc.ServerStream) error {
		first, _ := strconv.Atoi(string(r.ResumeToken))
		s.SendMsg(&pb.WatchResponse{Synced: true, ResumeToken: []byte(fmt.Sprint(first))})
		<-written
		for i := first; i < events && string(r.GetKey()) == "slow"; i++ {
			// Only every third response has a token, so the resumed watch repeats events.
			kv := &pb.KeyValue{Value: make([]byte, maxBacklogBytes/8), Version: &pb.Version{Index: uint64(i)}}
			response := &pb.WatchResponse{Events: []*pb.Event{{Kv: kv}}}
			if i%3 == 0 {
				response.ResumeToken = []byte(fmt.Sprint(i + 1))
			}
			s.SendMsg(response)
		}
		for s.SendMsg(&pb.WatchResponse{}) == nil {
			time.Sleep(heartbeatInterval / 5)
		}
		suspended <- true
		return nil
	})
	c := newClient(t, g)
	_, err := c.Watch(ctx, "idle")
	check(t, err, nil)
	slow, err := c.Watch(ctx, "slow", WithoutInitialState())
	check(t, err, nil)
	close(written)
	receive(t, suspended)
	other, err := c.Watch(ctx, "other")
	check(t, err, nil)
	equal(t, receive(t, other.Updates()).Reset, true)
	for i := 0; i < events; i++ {
		equal(t, receive(t, slow.Updates()).Events[0].Version.Index, uint64(i))
	}
	equal(t, g.count("MultiWatch"), 1)
}

func TestUnreadWatchKeepsOnlyItsLatestToken(t *testing.T) {
	s := &subscription{}
	for _, token := range []string{"1", "", "2", ""} {
		update := &pb.MultiWatchResponse_Response{Response: &pb.WatchResponse{ResumeToken: []byte(token)}}
		s.enqueueLocked(bufferedResponse{&pb.MultiWatchResponse{Update: update}, len(token)})
	}
	equal(t, fmt.Sprintf("%d %d %s", len(s.backlog), s.backlogBytes, s.backlog[0].GetResponse().ResumeToken), "1 1 2")
}

func TestSilentStreamIsReplacedWithoutAFailover(t *testing.T) {
	g, other := newGateway(t), newGateway(t)
	g.set("MultiWatch", func(s grpc.ServerStream) error {
		g.set("MultiWatch", g.serveMultiWatch)
		<-s.Context().Done()
		return nil
	})
	_, err := newClient(t, g, other).Watch(ctx, "a")
	check(t, err, nil)
	equal(t, fmt.Sprint(g.count("MultiWatch"), other.count("Heartbeat")), "2 0")
}
