package norikv

import (
	"time"
	"unicode/utf8"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// An Option modifies an operation. An operation fails if an option does not apply to it.
type Option struct {
	name    string
	applies kind
	set     func(*options)
}

// kind identifies an operation. Kinds are bits, so that they can be combined into sets.
type kind uint

const (
	kindGet kind = 1 << iota
	kindPut
	kindDelete
	kindIncrement
	kindTouch
	kindCheck
	// kindGroup is a transaction or a batch.
	kindGroup
	kindScan
	kindWatch
	kindLock
)

type options struct {
	ttl            time.Duration
	keepTTL        bool
	ifMatch        *pb.Version
	idempotencyKey string
	consistency    Consistency

	keysOnly          bool
	reverse           bool
	pageSize          uint32
	segment, segments uint32
	noSnapshot        bool

	skipState   bool
	resumeToken []byte

	wait   time.Duration
	holder []byte
}

func (o *options) apply(k kind, opts []Option) error {
	for _, opt := range opts {
		if opt.applies&k == 0 {
			return invalidf("the option %s does not apply to this operation", opt.name)
		}
		opt.set(o)
	}
	if err := checkTTL(o.ttl); err != nil {
		return err
	}
	// gRPC would report the encoding error with the code of a broken connection.
	if !utf8.ValidString(o.idempotencyKey) || !utf8.ValidString(string(o.consistency)) {
		return invalidf("idempotency keys and consistency levels must be valid UTF-8")
	}
	return nil
}

// checkTTL accepts 0 and durations of at least one millisecond. A shorter TTL is almost certainly a
// number without a unit, such as WithTTL(60).
func checkTTL(ttl time.Duration) error {
	if ttl != 0 && ttl < time.Millisecond {
		return invalidf("the TTL %v is less than one millisecond; specify a positive duration "+
			"with a unit, such as 60*time.Second", ttl)
	}
	return nil
}

// Consistency is the consistency level of a read.
type Consistency string

const (
	// Lease is the default. It equals Linearizable unless the operator has enabled lease reads.
	Lease Consistency = "lease"
	// Linearizable reads do not depend on clocks, but cost a round trip to a majority.
	Linearizable Consistency = "linearizable"
	// BoundedStaleness reads may be served by a follower that is slightly behind.
	BoundedStaleness Consistency = "bounded_staleness"
	// StaleOK reads may be served by any replica, even without a majority.
	StaleOK Consistency = "stale_ok"
)

// WithConsistency sets the consistency level of a get, a snapshot or a scan.
func WithConsistency(level Consistency) Option {
	return Option{"WithConsistency", kindGet | kindScan, func(o *options) { o.consistency = level }}
}

// WithTTL sets the lifetime of a key that a put writes or an increment creates. By default, or if
// ttl is 0, the key never expires. Any other TTL must be at least one millisecond. For a lock, it
// sets how long the lock outlives a failed holder, which is 20 seconds by default and at least one
// second.
func WithTTL(ttl time.Duration) Option {
	return Option{"WithTTL", kindPut | kindIncrement | kindLock, func(o *options) { o.ttl = ttl }}
}

// KeepTTL makes a put preserve the expiration time of an existing key. [WithTTL] then applies only
// if the put creates the key. Without a TTL, the put fails with [ErrConflict] if the key is missing.
func KeepTTL() Option {
	return Option{"KeepTTL", kindPut, func(o *options) { o.keepTTL = true }}
}

// IfMatch makes a put, a delete, a touch or a check fail with [ErrConflict] unless the key has
// version v. The zero Version requires that the key not exist.
func IfMatch(v Version) Option {
	return Option{"IfMatch", kindPut | kindDelete | kindTouch | kindCheck, func(o *options) {
		o.ifMatch = &pb.Version{Term: v.Term, Index: v.Index}
	}}
}

// IfAbsent is short for IfMatch(Version{}).
func IfAbsent() Option { return IfMatch(Version{}) }

// WithIdempotencyKey makes it safe to repeat a write, a transaction or a batch, for example after
// the process has restarted. By default, the cluster retains the key for 24 hours. The client's own
// retries do not need this option.
func WithIdempotencyKey(key string) Option {
	return Option{"WithIdempotencyKey", kindPut | kindDelete | kindIncrement | kindGroup,
		func(o *options) { o.idempotencyKey = key }}
}

// KeysOnly omits the values from a scan or a watch.
func KeysOnly() Option {
	return Option{"KeysOnly", kindScan | kindWatch, func(o *options) { o.keysOnly = true }}
}

// Reverse makes a scan return the keys in descending order.
func Reverse() Option {
	return Option{"Reverse", kindScan, func(o *options) { o.reverse = true }}
}

// WithPageSize sets the number of keys that a scan requests at a time. The default is 1,000.
func WithPageSize(keys uint32) Option {
	return Option{"WithPageSize", kindScan, func(o *options) { o.pageSize = keys }}
}

// WithSegment restricts a scan to one of total disjoint subsets of the shards, so that several
// goroutines can read a range in parallel. Segments are numbered from 0.
func WithSegment(segment, total uint32) Option {
	return Option{"WithSegment", kindScan, func(o *options) { o.segment, o.segments = segment, total }}
}

// WithoutSnapshot makes a scan read each page from the current state, even within one hash tag. Such
// a scan can pause for any length of time, and never fails with [ErrSnapshotLost].
func WithoutSnapshot() Option {
	return Option{"WithoutSnapshot", kindScan, func(o *options) { o.noSnapshot = true }}
}

// WithoutInitialState makes a watch omit the reset with which it normally starts.
func WithoutInitialState() Option {
	return Option{"WithoutInitialState", kindWatch, func(o *options) { o.skipState = true }}
}

// WithResumeToken continues an earlier watch of the same keys. An empty token has no effect.
func WithResumeToken(token []byte) Option {
	return Option{"WithResumeToken", kindWatch, func(o *options) { o.resumeToken = token }}
}

// WithValue sets the value of a lock's key, such as the holder's address, which other clients can get
// or watch. The default is the host name and the process ID.
func WithValue(value []byte) Option {
	return Option{"WithValue", kindLock, func(o *options) { o.holder = append([]byte{}, value...) }}
}

// WithWait limits how long [Client.Lock] waits for another holder. With a wait of 0, it tries once.
// Unlike a deadline, a short wait does not prevent the client from failing over and acquiring a
// free lock, so the call can take longer than the wait.
//
// For a watch, WithWait sets how long its creation is retried, without limiting its lifetime.
func WithWait(wait time.Duration) Option {
	return Option{"WithWait", kindLock | kindWatch, func(o *options) { o.wait = wait }}
}
