package norikv

import (
	"fmt"
	"math"
	"strconv"
	"time"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// Version identifies a write of a key. A key's versions strictly increase and are never reused. The
// zero Version stands for a key that does not exist.
type Version struct {
	Term, Index uint64
}

// String formats v as TERM.INDEX.
func (v Version) String() string { return fmt.Sprintf("%d.%d", v.Term, v.Index) }

// Less reports whether v is older than other.
func (v Version) Less(other Version) bool {
	return v.Term < other.Term || v.Term == other.Term && v.Index < other.Index
}

// Entry is the state of a key.
type Entry struct {
	Key     string
	Value   []byte
	Version Version
	// TTL is the remaining lifetime of the key, or 0 if it never expires.
	TTL time.Duration
}

// Exists reports whether the key existed when it was read.
func (e Entry) Exists() bool { return e.Version != Version{} }

// Result is the outcome of an [Op].
type Result struct {
	// A get sets all fields of Entry. A write sets Key and Version, and an increment also sets TTL.
	// After a touch, Version is the key's unchanged version, or zero if the key is missing.
	Entry
	// Counter is the value after an increment.
	Counter int64
	// Deleted reports whether a delete found the key.
	Deleted bool
	// Err is the error of an operation in a batch.
	Err error
}

// Op is an operation for [Client.Txn] or [Client.Batch].
type Op struct {
	kind  kind
	key   string
	value []byte
	delta int64
	options
	err error
}

// OpGet returns an operation like [Client.Get]. It is allowed only in a batch.
func OpGet(key string, opts ...Option) Op {
	return Op{kind: kindGet, key: key}.with(opts)
}

// OpPut returns an operation like [Client.Put].
func OpPut(key string, value []byte, opts ...Option) Op {
	return Op{kind: kindPut, key: key, value: value}.with(opts)
}

// OpDelete returns an operation like [Client.Delete].
func OpDelete(key string, opts ...Option) Op {
	return Op{kind: kindDelete, key: key}.with(opts)
}

// OpIncrement returns an operation like [Client.Increment].
func OpIncrement(key string, delta int64, opts ...Option) Op {
	return Op{kind: kindIncrement, key: key, delta: delta}.with(opts)
}

// OpTouch returns an operation like [Client.Touch]. It accepts [IfMatch].
func OpTouch(key string, ttl time.Duration, opts ...Option) Op {
	op := Op{kind: kindTouch, key: key}.with(opts)
	if op.ttl = ttl; op.err == nil {
		op.err = checkTTL(ttl)
	}
	if op.err == nil && op.ifMatch != nil && decodeVersion(op.ifMatch) == (Version{}) {
		op.err = invalidf("a touch cannot require that its key be absent, because it never creates a key")
	}
	return op
}

// OpCheck returns a condition for a transaction. The key must have the version given by [IfMatch],
// or must exist if that option is omitted.
func OpCheck(key string, opts ...Option) Op {
	return Op{kind: kindCheck, key: key}.with(opts)
}

func (op Op) with(opts []Option) Op {
	// The options are allocated on the heap, which most calls can avoid.
	if len(opts) > 0 {
		var o options
		op.err = o.apply(op.kind, opts)
		op.options = o
	}
	return op
}

// validateOps checks that ops are valid members of a transaction or a batch, which cannot contain
// the forbidden kind.
func validateOps(ops []Op, forbidden kind, reason string) error {
	for i := range ops {
		switch op := &ops[i]; {
		case op.err != nil:
			return fmt.Errorf("ops[%d]: %w", i, op.err)
		case op.kind == 0:
			return invalidf("ops[%d] is the zero Op", i)
		case op.kind == forbidden:
			return invalidf("ops[%d]: %s", i, reason)
		case op.idempotencyKey != "":
			return invalidf("ops[%d]: pass WithIdempotencyKey to Txn or Batch instead", i)
		}
	}
	return nil
}

func (op *Op) getRequest() *pb.GetRequest {
	return &pb.GetRequest{Key: []byte(op.key), Consistency: string(op.consistency)}
}

func (op *Op) putRequest(id string, untilMs uint64) *pb.PutRequest {
	return &pb.PutRequest{Key: []byte(op.key), Value: op.value, TtlMs: toMs(op.ttl),
		KeepTtl: op.keepTTL, IfMatch: op.ifMatch, IdempotencyKey: id, RetryUntilMs: untilMs}
}

func (op *Op) deleteRequest(id string, untilMs uint64) *pb.DeleteRequest {
	return &pb.DeleteRequest{Key: []byte(op.key), IfMatch: op.ifMatch,
		IdempotencyKey: id, RetryUntilMs: untilMs}
}

func (op *Op) incrementRequest(id string, untilMs uint64) *pb.IncrementRequest {
	return &pb.IncrementRequest{Key: []byte(op.key), Delta: op.delta, TtlMs: toMs(op.ttl),
		IdempotencyKey: id, RetryUntilMs: untilMs}
}

func (op *Op) touchRequest(id string, untilMs uint64) *pb.TouchRequest {
	return &pb.TouchRequest{Key: []byte(op.key), TtlMs: toMs(op.ttl), IfMatch: op.ifMatch,
		IdempotencyKey: id, RetryUntilMs: untilMs}
}

// encode converts op, and gives it an idempotency key and a retry window if it is a write.
func (op *Op) encode(id string, untilMs uint64) *pb.Op {
	switch op.kind {
	case kindGet:
		return &pb.Op{Op: &pb.Op_Get{Get: op.getRequest()}}
	case kindPut:
		return &pb.Op{Op: &pb.Op_Put{Put: op.putRequest(id, untilMs)}}
	case kindDelete:
		return &pb.Op{Op: &pb.Op_Delete{Delete: op.deleteRequest(id, untilMs)}}
	case kindIncrement:
		return &pb.Op{Op: &pb.Op_Increment{Increment: op.incrementRequest(id, untilMs)}}
	case kindTouch:
		return &pb.Op{Op: &pb.Op_Touch{Touch: op.touchRequest(id, untilMs)}}
	default:
		return &pb.Op{Op: &pb.Op_Check{Check: &pb.CheckRequest{Key: []byte(op.key), IfMatch: op.ifMatch}}}
	}
}

func decodeResult(key string, m *pb.OpResult) Result {
	result := Result{Entry: Entry{Key: key}}
	switch m := m.Result.(type) {
	case *pb.OpResult_Get:
		result.Entry = decodeGet(key, m.Get)
	case *pb.OpResult_Put:
		result.Version = decodeVersion(m.Put.Version)
	case *pb.OpResult_Delete:
		result.Version, result.Deleted = decodeVersion(m.Delete.Version), m.Delete.Tombstoned
	case *pb.OpResult_Increment:
		result = decodeIncrement(key, m.Increment)
	case *pb.OpResult_Touch:
		result.Version = decodeVersion(m.Touch.Version)
	}
	return result
}

func decodeGet(key string, m *pb.GetResponse) Entry {
	entry := Entry{Key: key, Value: m.Value, Version: decodeVersion(m.Version)}
	if text, ok := m.Meta["ttl_ms"]; ok {
		ms, _ := strconv.ParseUint(text, 10, 64)
		entry.TTL = fromMs(ms)
	}
	return entry
}

func decodeIncrement(key string, m *pb.IncrementResponse) Result {
	entry := Entry{Key: key, Version: decodeVersion(m.Version), TTL: fromMs(m.TtlMs)}
	return Result{Entry: entry, Counter: m.Value}
}

func decodeEntry(m *pb.KeyValue) Entry {
	return Entry{string(m.GetKey()), m.GetValue(), decodeVersion(m.GetVersion()), fromMs(m.GetTtlMs())}
}

func decodeVersion(m *pb.Version) Version { return Version{m.GetTerm(), m.GetIndex()} }

// toMs rounds up, because a TTL of 0 would make the key permanent.
func toMs(d time.Duration) uint64 {
	return (uint64(d) + uint64(time.Millisecond) - 1) / uint64(time.Millisecond)
}

// fromMs saturates, because the server allows TTLs that exceed the range of a Duration.
func fromMs(ms uint64) time.Duration {
	if ms > math.MaxInt64/uint64(time.Millisecond) {
		return math.MaxInt64
	}
	return time.Duration(ms) * time.Millisecond
}
