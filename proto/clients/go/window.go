package norikv

import (
	"encoding/binary"
	"encoding/hex"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

const (
	// The cluster's time is requested again after maxReadingAge, because the local clock drifts.
	maxReadingAge = time.Minute

	// A reading is behind by the delay of its response, so windows are extended by windowMargin.
	windowMargin = time.Second
)

// timeReading is a response of GetTime.
type timeReading struct {
	timeMs    uint64
	maxWindow time.Duration
	// arrival is the value of Client.now when the response arrived.
	arrival time.Duration
}

// window holds the idempotency key and the retry window of a call's writes.
type window struct {
	key     string
	untilMs uint64

	// generated is set if the client chose the key. The caller's keys have no window.
	generated bool
	// fixed is set once an attempt may have been applied. The window must not change afterward,
	// because that attempt could otherwise outlive the idempotency record of a later one.
	fixed bool
}

// newWindow returns a window for the given idempotency key, or for a new key if it is empty.
func (c *Client) newWindow(key string) window {
	if key != "" {
		return window{key: key}
	}
	// The key starts with the time, because the server stores ascending keys more cheaply. The
	// fraction of a millisecond distinguishes copies of a process, which have the same sequence.
	var id [16]byte
	var text [32]byte
	now := uint64(time.Now().UnixNano())
	binary.BigEndian.PutUint64(id[:], now/1e6<<16|now%1e6>>4)
	binary.BigEndian.PutUint64(id[8:], c.keySequence.Add(1))
	hex.Encode(text[:], id[:])
	return window{key: string(text[:]), generated: true}
}

// write is like read, but builds the request for each attempt from the window.
func (r *call) write(method, key string, request func(window) proto.Message, response proto.Message) error {
	w := r.client.newWindow(key)
	return r.retry(func() error {
		if err := w.choose(r); err != nil {
			return err
		}
		err := r.invoke(method, request(w), response)
		if e, ok := err.(*Error); ok {
			w.record(r, e)
		}
		return err
	})
}

// choose sets untilMs for the next attempt, and limits r to the cluster's longest window.
func (w *window) choose(r *call) error {
	if w.fixed {
		return nil
	}
	c := r.client
	reading, now := c.clusterTime.Load(), c.now()
	if reading == nil || now-reading.arrival >= maxReadingAge {
		var response pb.GetTimeResponse
		if err := r.invoke("GetTime", &pb.GetTimeRequest{}, &response); err != nil {
			if e, ok := err.(*Error); !ok || e.hasTransportCode() || e.transient() {
				return err
			}
			// The write is sent without a window. It succeeds or reports the cause itself.
			w.untilMs = 0
			return nil
		}
		now = c.now()
		reading = &timeReading{response.TimeMs, fromMs(response.IdempotencyTtlMs), now}
		c.clusterTime.Store(reading)
	}
	r.limit(reading.maxWindow)
	if w.generated {
		length := shorter(time.Until(r.deadline)+windowMargin, reading.maxWindow)
		w.untilMs = reading.timeMs + uint64((now - reading.arrival + length).Milliseconds())
	}
	return nil
}

// record notes the failures of one attempt.
func (w *window) record(r *call, failures ...*Error) {
	expired := false
	for _, e := range failures {
		w.fixed = w.fixed || !e.rejected()
		expired = expired || e.hasPrefix("RETRY_WINDOW")
	}
	if expired {
		r.client.clusterTime.Store(nil)
		if w.fixed {
			// The record may have expired, and a clock correction could reopen the window.
			r.limit(0)
		}
	}
}
