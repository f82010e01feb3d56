package norikv

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// Get reads a key. A missing key is not an error; see [Entry.Exists]. Get accepts
// [WithConsistency].
func (c *Client) Get(ctx context.Context, key string, opts ...Option) (Entry, error) {
	return c.newCall(ctx).get(OpGet(key, opts...))
}

func (r *call) get(op Op) (Entry, error) {
	if op.err != nil {
		return Entry{}, op.err
	}
	var response pb.GetResponse
	if err := r.read("Get", op.getRequest(), &response); err != nil {
		return Entry{}, err
	}
	return decodeGet(op.key, &response), nil
}

// Put writes a key and returns its new version. It accepts [WithTTL], [KeepTTL], [IfMatch] and
// [WithIdempotencyKey].
func (c *Client) Put(ctx context.Context, key string, value []byte, opts ...Option) (Version, error) {
	return c.newCall(ctx).put(OpPut(key, value, opts...))
}

func (r *call) put(op Op) (Version, error) {
	if op.err != nil {
		return Version{}, op.err
	}
	var response pb.PutResponse
	request := func(w window) proto.Message { return op.putRequest(w.key, w.untilMs) }
	if err := r.write("Put", op.idempotencyKey, request, &response); err != nil {
		return Version{}, err
	}
	return decodeVersion(response.Version), nil
}

// Delete deletes a key and reports whether it existed. It accepts [IfMatch] and
// [WithIdempotencyKey].
func (c *Client) Delete(ctx context.Context, key string, opts ...Option) (bool, error) {
	return c.newCall(ctx).delete(OpDelete(key, opts...))
}

func (r *call) delete(op Op) (bool, error) {
	if op.err != nil {
		return false, op.err
	}
	var response pb.DeleteResponse
	request := func(w window) proto.Message { return op.deleteRequest(w.key, w.untilMs) }
	if err := r.write("Delete", op.idempotencyKey, request, &response); err != nil {
		return false, err
	}
	return response.Tombstoned, nil
}

// Increment atomically adds delta to a decimal integer, and returns the sum in Result.Counter. A
// missing key counts as 0. Increment accepts [WithTTL] and [WithIdempotencyKey].
func (c *Client) Increment(ctx context.Context, key string, delta int64, opts ...Option) (Result, error) {
	op := OpIncrement(key, delta, opts...)
	if op.err != nil {
		return Result{}, op.err
	}
	var response pb.IncrementResponse
	request := func(w window) proto.Message { return op.incrementRequest(w.key, w.untilMs) }
	if err := c.newCall(ctx).write("Increment", op.idempotencyKey, request, &response); err != nil {
		return Result{}, err
	}
	return decodeIncrement(key, &response), nil
}

// Touch gives an existing key a new TTL, or removes its TTL if ttl is 0, and reports whether the
// key existed. The key keeps its value and its version, and watches receive no event. Touch
// accepts [IfMatch], with which a missing key is a conflict too.
func (c *Client) Touch(ctx context.Context, key string, ttl time.Duration, opts ...Option) (bool, error) {
	op := OpTouch(key, ttl, opts...)
	if op.err != nil {
		return false, op.err
	}
	var response pb.TouchResponse
	request := func(w window) proto.Message { return op.touchRequest(w.key, w.untilMs) }
	err := c.newCall(ctx).write("Touch", "", request, &response)
	return err == nil && decodeVersion(response.Version) != Version{}, err
}

// extend renews the TTL of a key that must have the given version. The request has no idempotency
// key, because repeating it is harmless.
func (r *call) extend(key string, ttl time.Duration, version Version) error {
	op := OpTouch(key, ttl, IfMatch(version))
	return r.read("Touch", op.touchRequest("", 0), &pb.TouchResponse{})
}

// Txn atomically applies up to 128 writes and checks to keys that have the same hash tag, and
// returns their results in order. If a condition is not met, the error matches [ErrConflict], and
// Error.Conflicts lists the failed operations. Txn accepts [WithIdempotencyKey].
func (c *Client) Txn(ctx context.Context, ops []Op, opts ...Option) ([]Result, error) {
	return c.newCall(ctx).txn(ops, opts)
}

func (r *call) txn(ops []Op, opts []Option) ([]Result, error) {
	var o options
	if err := o.apply(kindGroup, opts); err != nil {
		return nil, err
	}
	if err := validateOps(ops, kindGet, "a transaction cannot read; use Snapshot"); err != nil {
		return nil, err
	}
	encoded := encodeOps(ops)
	request := func(w window) proto.Message {
		return &pb.TxnRequest{Ops: encoded, IdempotencyKey: w.key, RetryUntilMs: w.untilMs}
	}
	var response pb.TxnResponse
	if err := r.write("Txn", o.idempotencyKey, request, &response); err != nil {
		return nil, err
	}
	return decodeTxn(ops, &response)
}

// Snapshot reads up to 128 keys that have the same hash tag at one point in time. It accepts
// [WithConsistency].
func (c *Client) Snapshot(ctx context.Context, keys []string, opts ...Option) ([]Entry, error) {
	ops := make([]Op, len(keys))
	for i, key := range keys {
		if ops[i] = OpGet(key, opts...); ops[i].err != nil {
			return nil, ops[i].err
		}
	}
	var response pb.TxnResponse
	if err := c.newCall(ctx).read("Txn", &pb.TxnRequest{Ops: encodeOps(ops)}, &response); err != nil {
		return nil, err
	}
	results, err := decodeTxn(ops, &response)
	if err != nil {
		return nil, err
	}
	entries := make([]Entry, len(results))
	for i, result := range results {
		entries[i] = result.Entry
	}
	return entries, nil
}

func encodeOps(ops []Op) []*pb.Op {
	encoded := make([]*pb.Op, len(ops))
	for i := range ops {
		encoded[i] = ops[i].encode("", 0)
	}
	return encoded
}

func decodeTxn(ops []Op, response *pb.TxnResponse) ([]Result, error) {
	if len(response.Results) != len(ops) {
		return nil, errResultCount
	}
	if !response.Succeeded {
		return nil, txnError(ops, response)
	}
	results := make([]Result, len(ops))
	for i, result := range response.Results {
		results[i] = decodeResult(ops[i].key, result)
	}
	return results, nil
}

var errResultCount = errors.New("norikv: the response has the wrong number of results")

// txnError describes a transaction that did not succeed. Only a failed condition is a conflict. After
// a failed increment or an exceeded limit, a caller that retries conflicts would loop forever.
func txnError(ops []Op, response *pb.TxnResponse) error {
	e := &Error{Code: codes.FailedPrecondition, Conflicts: map[int]Version{}}
	var messages []string
	for i, result := range response.Results {
		if result.Code == 0 {
			continue
		}
		messages = append(messages, fmt.Sprintf("ops[%d]: %s", i, result.Message))
		switch code := codes.Code(result.Code); {
		case ops[i].kind == kindIncrement:
		case code == codes.FailedPrecondition, code == codes.AlreadyExists:
			e.kind, e.Conflicts[i] = ErrConflict, decodeVersion(result.CurrentVersion)
		default:
			e.Code = code
		}
	}
	if len(e.Conflicts) > 0 {
		e.Code = codes.FailedPrecondition
	}
	e.Message = strings.Join(messages, "; ")
	return e
}
