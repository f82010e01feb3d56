package norikv

import (
	"context"
	"fmt"
	"strconv"

	"google.golang.org/grpc/codes"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// These are the limits of one Batch request. The size includes only keys and values.
const (
	maxBatchOps   = 1000
	maxBatchBytes = 1 << 20
)

// Batch executes any number of independent operations, and returns their results in order. A batch
// is not atomic. If any operation fails, Batch returns the first error together with all results,
// whose Err fields identify the failed operations.
//
// A key that one operation writes must not be used by another. An invalid batch is rejected before
// anything is sent, and has no results. A long batch is sent as several requests, and the client's
// timeout applies to each. Batch accepts [WithIdempotencyKey].
func (c *Client) Batch(ctx context.Context, ops []Op, opts ...Option) ([]Result, error) {
	var o options
	if err := o.apply(kindGroup, opts); err != nil {
		return nil, err
	}
	if err := validateBatch(ops); err != nil {
		return nil, err
	}
	b := batch{ops: ops, results: make([]Result, len(ops))}
	var err error
	for start := 0; start < len(ops); {
		part := b.part(start)
		if err == nil {
			w := c.newWindow(o.idempotencyKey)
			err = b.send(c.newCall(ctx), &w, part)
		} else {
			b.fail(part, err)
		}
		start += len(part)
	}
	for i := range b.results {
		if err := b.results[i].Err; err != nil {
			return b.results, fmt.Errorf("ops[%d]: %w", i, err)
		}
	}
	return b.results, nil
}

func validateBatch(ops []Op) error {
	if err := validateOps(ops, kindCheck, "a check is allowed only in a transaction"); err != nil {
		return err
	}
	users := make(map[string]int, len(ops))
	for i := range ops {
		if j, ok := users[ops[i].key]; ok && (ops[i].kind != kindGet || ops[j].kind != kindGet) {
			return invalidf("ops[%d] and ops[%d] use the key %q, and one of them writes it", j, i, ops[i].key)
		}
		users[ops[i].key] = i
	}
	return nil
}

// batch is the state of one call of Batch. Its methods refer to operations by their positions.
type batch struct {
	ops     []Op
	results []Result
}

// part returns the operations for the request that begins with ops[start].
func (b *batch) part(start int) []int {
	var part []int
	for i, size := start, 0; i < len(b.ops) && len(part) < maxBatchOps; i++ {
		if size += len(b.ops[i].key) + len(b.ops[i].value); size > maxBatchBytes && i > start {
			break
		}
		part = append(part, i)
	}
	return part
}

func (b *batch) fail(positions []int, err error) {
	for _, i := range positions {
		b.results[i] = Result{Entry: Entry{Key: b.ops[i].key}, Err: err}
	}
}

// send executes operations, and retries those that fail transiently. It returns an error only if
// the request failed as a whole.
func (b *batch) send(r *call, w *window, pending []int) error {
	responded := false
	err := r.retry(func() error {
		for len(pending) > 0 {
			response, err := b.attempt(r, w, pending)
			if err != nil {
				return err
			}
			responded = true
			var failures []*Error
			if pending, failures = b.collect(pending, response); len(failures) > 0 {
				w.record(r, failures...)
				for _, e := range failures {
					if e.needsFailover() {
						r.conn.failover()
						break
					}
				}
				return failures[0]
			}
		}
		return nil
	})
	if !isTransient(err) || !responded {
		b.fail(pending, err)
		return err
	}
	// The pending operations keep their own errors, and the other shards are still available.
	return nil
}

func (b *batch) attempt(r *call, w *window, pending []int) (*pb.BatchResponse, error) {
	for _, i := range pending {
		if b.ops[i].kind != kindGet {
			if err := w.choose(r); err != nil {
				return nil, err
			}
			break
		}
	}
	request := &pb.BatchRequest{Ops: make([]*pb.Op, len(pending))}
	for n, i := range pending {
		request.Ops[n] = b.ops[i].encode(w.key+"/"+strconv.Itoa(i), w.untilMs)
	}
	var response pb.BatchResponse
	err := r.invoke("Batch", request, &response)
	if e, ok := err.(*Error); ok {
		w.record(r, e)
	} else if err == nil && len(response.Results) != len(pending) {
		err = errResultCount
	}
	return &response, err
}

// collect stores the results of an attempt. It returns the operations to send again, and the
// failures that require a backoff first.
func (b *batch) collect(sent []int, response *pb.BatchResponse) (pending []int, failures []*Error) {
	for n, result := range response.Results {
		i := sent[n]
		b.results[i] = decodeResult(b.ops[i].key, result)
		if result.Code == 0 {
			continue
		}
		e := statusError(codes.Code(result.Code), result.Message)
		b.results[i].Err = e
		if e.transient() {
			pending, failures = append(pending, i), append(failures, e)
		} else if e.Code == codes.ResourceExhausted && b.ops[i].kind == kindGet &&
			int(response.FailedCount) < len(sent) {
			// The value did not fit into this response, but can fit into the next one.
			e.kind = ErrUnavailable
			pending = append(pending, i)
		}
	}
	return pending, failures
}
