package norikv

import (
	"context"
	"errors"
	"io"
	"math"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

const (
	// A larger request is sent as a unary call, so that it does not delay the calls behind it.
	maxPipelinedBytes = 16 << 10

	// A message is complete when it has reached either limit.
	maxMessageCalls = 1000
	maxMessageBytes = 64 << 10
)

// These are the field numbers of the Pipeline messages. The calls of a request and the results of a
// response are both itemField.
const (
	itemField     protowire.Number = 1
	idField       protowire.Number = 1
	timeoutField  protowire.Number = 2
	errorField    protowire.Number = 2
	lastBodyField protowire.Number = 8
	cancelField   protowire.Number = 9
)

// bodyField returns the field number that a request has in PipelineCall, and its response in
// PipelineResult. It returns 0 if the method is always unary.
func bodyField(request proto.Message) protowire.Number {
	switch request.(type) {
	case *pb.GetRequest:
		return 3
	case *pb.PutRequest:
		return 4
	case *pb.DeleteRequest:
		return 5
	case *pb.IncrementRequest:
		return 6
	case *pb.TouchRequest:
		return 7
	case *pb.TxnRequest:
		return 8
	}
	return 0
}

// pipeline is one Pipeline stream. Each caller encodes its own request and decodes its own response.
// One goroutine combines the queued requests into messages, and another distributes the results.
type pipeline struct {
	conn   *conn
	cancel context.CancelFunc
	opened time.Time

	// confirmed is set when the gateway has accepted the stream, and ended when the stream has ended.
	confirmed, ended atomic.Bool
	// unconfirmedFor is how long the confirmation has taken so far. client.mu guards it.
	unconfirmedFor time.Duration

	// callers counts the goroutines in invoke, including those that have a result but have not run.
	callers atomic.Int64
	// wake notifies the sender of queued calls.
	wake chan struct{}

	// mu guards the fields below.
	mu   sync.Mutex
	open bool
	// calls has the calls that wait for a result. Those with IDs above sentID are still queued.
	calls          map[uint64]*pipelineCall
	sentID, lastID uint64
	// canceled has the IDs of the abandoned calls whose cancellations have not been sent.
	canceled []uint64
	// waitingSince is the start of the first call after the latest response, or the zero time.
	waitingSince time.Time
}

// pipelineCall is one attempt on a pipeline. A goroutine other than the caller that removes the
// attempt from pipeline.calls must send the result to done.
type pipelineCall struct {
	field    protowire.Number
	request  []byte
	deadline time.Time

	timer *time.Timer
	done  chan pipelineResult
}

// pipelineResult is either an encoded member of PipelineResult, or the failure of the stream.
type pipelineResult struct {
	field protowire.Number
	body  []byte
	err   *Error
}

// pipelineCalls has calls whose timers are stopped and whose channels are empty.
var pipelineCalls = sync.Pool{New: func() any {
	timer := time.NewTimer(forever)
	timer.Stop()
	return &pipelineCall{timer: timer, done: make(chan pipelineResult, 1)}
}}

// openPipelineLocked starts to open a stream. Calls are unary until the gateway confirms it.
func (cn *conn) openPipelineLocked() *pipeline {
	ctx, cancel := context.WithCancel(cn.ctx)
	p := &pipeline{
		conn:   cn,
		cancel: cancel,
		opened: time.Now(),
		wake:   make(chan struct{}, 1),
		calls:  map[uint64]*pipelineCall{},
	}
	heartbeats := cn.heartbeats
	cn.client.spawnLocked(func() {
		select {
		case <-heartbeats:
		case <-ctx.Done():
		}
		p.run(ctx)
	})
	return p
}

// needsSuccessor reports whether the stream has ended, and it is time to open another one.
func (p *pipeline) needsSuccessor() bool {
	return p.ended.Load() && time.Since(p.opened) >= maxBackoff
}

// tickPipeline accounts for one tick of the monitor, and cancels the latest pipeline if it has been
// unconfirmed for the limit. A proxy may have sent that stream to a frozen gateway.
func (cn *conn) tickPipeline(limit time.Duration) {
	cn.client.mu.Lock()
	defer cn.client.mu.Unlock()
	if p := cn.pipeline; !p.confirmed.Load() {
		if p.unconfirmedFor += monitorInterval; p.unconfirmedFor >= limit {
			p.cancel()
		}
	}
}

// invoke makes one attempt that started at now. If sent is false, the request is unsuitable or the
// stream is not open, and the attempt must be a unary call.
func (p *pipeline) invoke(ctx context.Context, now, deadline time.Time,
	request, response proto.Message) (e *Error, sent bool) {
	field := bodyField(request)
	if field == 0 || p.ended.Load() || ctx.Err() != nil || proto.Size(request) > maxPipelinedBytes {
		return nil, false
	}
	c := pipelineCalls.Get().(*pipelineCall)
	encoded, err := proto.MarshalOptions{UseCachedSize: true}.MarshalAppend(c.request[:0], request)
	if err != nil {
		return nil, false
	}
	c.field, c.request, c.deadline = field, encoded, deadline
	id, ok := p.enqueue(c, now)
	if !ok {
		return nil, false
	}
	defer p.callers.Add(-1)

	// An interrupted call is not reused, because it may still receive a result or a tick.
	c.timer.Reset(deadline.Sub(now))
	select {
	case result := <-c.done:
		if c.timer.Stop() {
			pipelineCalls.Put(c)
		}
		return p.decode(result, field, response), true
	case <-c.timer.C:
		err = context.DeadlineExceeded
	case <-ctx.Done():
		c.timer.Stop()
		err = ctx.Err()
	}
	p.abandon(id, errors.Is(err, context.DeadlineExceeded))
	return p.conn.classify(status.FromContextError(err).Err()), true
}

// enqueue returns the ID of the call, or false if the stream is not open.
func (p *pipeline) enqueue(c *pipelineCall, now time.Time) (uint64, bool) {
	p.mu.Lock()
	if !p.open {
		p.mu.Unlock()
		return 0, false
	}
	if p.waitingSince.IsZero() {
		p.waitingSince = now
	}
	p.callers.Add(1)
	first := p.lastID == p.sentID
	p.lastID++
	id := p.lastID
	p.calls[id] = c
	p.mu.Unlock()
	if first {
		notify(p.wake)
	}
	return id, true
}

// abandon removes a call, so that it is not sent if it is still queued. Otherwise, it cancels the
// call at the gateway, which could still apply a write after the caller's next one.
func (p *pipeline) abandon(id uint64, timedOut bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if id <= p.sentID && p.calls[id] != nil {
		p.canceled = append(p.canceled, id)
		notify(p.wake)
	}
	delete(p.calls, id)
	// A gateway responds to every call before its deadline. The heartbeats do not prove that this
	// stream works, because a proxy may have sent the two streams to different gateways.
	if timedOut && !p.waitingSince.IsZero() && time.Since(p.waitingSince) >= silenceLimit {
		p.open = false
		p.cancel()
	}
}

func (p *pipeline) decode(result pipelineResult, field protowire.Number, response proto.Message) *Error {
	if result.err != nil {
		return result.err
	}
	if result.field == field && proto.Unmarshal(result.body, response) == nil {
		return nil
	}
	var e pb.PipelineError
	if result.field == errorField && proto.Unmarshal(result.body, &e) == nil && e.Code != 0 {
		return p.conn.report(status.Error(codes.Code(e.Code), e.Message))
	}
	return p.conn.report(errMalformed)
}

var errMalformed = status.Error(codes.Internal, "the gateway sent a malformed response")

// run serves the stream until it ends, and then fails the remaining calls.
func (p *pipeline) run(ctx context.Context) {
	cn := p.conn
	var first []byte
	s, err := cn.grpc.NewStream(ctx, &bidirectional, service+"Pipeline", grpc.ForceCodec(rawCodec{}))
	if err == nil {
		err = s.RecvMsg(&first)
	}
	if err == nil {
		err = cn.client.spawn(func() { p.send(ctx, s) })
	}
	if err == nil {
		cn.messages.Add(1)
		p.mu.Lock()
		p.open = true
		p.mu.Unlock()
		p.confirmed.Store(true)
		err = p.receive(s)
	}

	e := cn.classify(err)
	p.mu.Lock()
	calls := p.calls
	p.open, p.calls = false, nil
	p.mu.Unlock()
	// A stream that has merely ended, for example because a proxy found it idle, causes no failover.
	if len(calls) > 0 && ctx.Err() == nil && !errors.Is(err, io.EOF) && e.needsFailover() {
		cn.failover()
	}
	p.cancel()
	p.ended.Store(true)
	// The status belongs to the stream. Whatever it is, each call may have been applied.
	broken := statusError(codes.Unavailable, "the call was interrupted: "+e.Message)
	for _, c := range calls {
		c.done <- pipelineResult{err: broken}
	}
}

// send sends the queued calls until the stream ends. Only this goroutine waits for flow control.
func (p *pipeline) send(ctx context.Context, s grpc.ClientStream) {
	var message []byte
	for {
		select {
		case <-p.wake:
		case <-ctx.Done():
			return
		}
		// The scheduler runs this goroutine as soon as the caller that woke it blocks. Without
		// yielding to the other runnable callers, almost every message would have only one call.
		if p.callers.Load() > 1 {
			runtime.Gosched()
		}
		for more := true; more; {
			// After an error, the receiver obtains the status.
			if message, more = p.dequeue(message[:0]); len(message) > 0 && s.SendMsg(&message) != nil {
				return
			}
		}
	}
}

// dequeue appends a PipelineRequest to message, and reports whether calls remain queued.
func (p *pipeline) dequeue(message []byte) (_ []byte, more bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	now, count := time.Now(), 0
	for ; len(p.canceled) > 0 && count < maxMessageCalls; count++ {
		message, p.canceled = appendCancellation(message, p.canceled[0]), p.canceled[1:]
	}
	for p.sentID < p.lastID && count < maxMessageCalls && len(message) < maxMessageBytes {
		p.sentID++
		if c := p.calls[p.sentID]; c != nil && now.Before(c.deadline) {
			message = c.appendTo(message, p.sentID, c.deadline.Sub(now))
			count++
		}
	}
	return message, len(p.canceled) > 0 || p.sentID < p.lastID
}

func appendCancellation(message []byte, id uint64) []byte {
	call := protowire.AppendVarint(protowire.AppendTag(nil, idField, protowire.VarintType), id)
	call = protowire.AppendVarint(protowire.AppendTag(call, cancelField, protowire.VarintType), 1)
	return protowire.AppendBytes(protowire.AppendTag(message, itemField, protowire.BytesType), call)
}

func (c *pipelineCall) appendTo(message []byte, id uint64, timeout time.Duration) []byte {
	var buffer [32]byte
	header := protowire.AppendTag(buffer[:0], idField, protowire.VarintType)
	header = protowire.AppendVarint(header, id)
	header = protowire.AppendTag(header, timeoutField, protowire.VarintType)
	header = protowire.AppendVarint(header, toMs(shorter(timeout, math.MaxUint32*time.Millisecond)))
	header = protowire.AppendTag(header, c.field, protowire.BytesType)
	header = protowire.AppendVarint(header, uint64(len(c.request)))

	message = protowire.AppendTag(message, itemField, protowire.BytesType)
	message = protowire.AppendVarint(message, uint64(len(header)+len(c.request)))
	return append(append(message, header...), c.request...)
}

// receive distributes results until the stream fails.
func (p *pipeline) receive(s grpc.ClientStream) error {
	var message []byte
	for {
		if err := s.RecvMsg(&message); err != nil {
			return err
		}
		p.conn.messages.Add(1)
		if !p.distribute(message) {
			return errMalformed
		}
	}
}

// distribute passes the results of a PipelineResponse to their callers. It returns false if the
// message is malformed.
func (p *pipeline) distribute(message []byte) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.waitingSince = time.Time{}
	for len(message) > 0 {
		item, ok := consumeField(&message)
		if !ok {
			return false
		}
		var id uint64
		var result pipelineResult
		for item.number == itemField && len(item.bytes) > 0 {
			switch f, ok := consumeField(&item.bytes); {
			case !ok:
				return false
			case f.number == idField:
				id = f.varint
			case f.number <= lastBodyField:
				result.field, result.body = f.number, f.bytes
			}
		}
		if c := p.calls[id]; c != nil {
			delete(p.calls, id)
			c.done <- result
		}
	}
	return true
}

// wireField is a field of an encoded message, whose value is either varint or bytes.
type wireField struct {
	number protowire.Number
	varint uint64
	bytes  []byte
}

// consumeField removes the first field from message. It returns false if the field is malformed.
func consumeField(message *[]byte) (f wireField, ok bool) {
	number, wireType, n := protowire.ConsumeTag(*message)
	if n < 0 {
		return f, false
	}
	rest := (*message)[n:]
	switch f.number = number; wireType {
	case protowire.VarintType:
		f.varint, n = protowire.ConsumeVarint(rest)
	case protowire.BytesType:
		f.bytes, n = protowire.ConsumeBytes(rest)
	default:
		n = protowire.ConsumeFieldValue(number, wireType, rest)
	}
	if n < 0 {
		return f, false
	}
	*message = rest[n:]
	return f, true
}

// rawCodec passes encoded messages, of the type *[]byte, to and from gRPC.
type rawCodec struct{}

func (rawCodec) Name() string { return "proto" }

// Marshal copies the message, because gRPC uses the result after SendMsg has returned.
func (rawCodec) Marshal(v any) ([]byte, error) { return append([]byte(nil), *v.(*[]byte)...), nil }

func (rawCodec) Unmarshal(data []byte, v any) error {
	*v.(*[]byte) = data
	return nil
}
