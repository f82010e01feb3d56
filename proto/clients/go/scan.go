package norikv

import (
	"context"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// maxPageSize is the largest number of keys that a gateway returns in one page.
const maxPageSize = 10000

// Range selects the keys that start with Prefix and lie in [Start, End). An empty field imposes no
// restriction.
type Range struct {
	Prefix, Start, End string
}

// Prefix returns the range of the keys that start with prefix.
func Prefix(prefix string) Range { return Range{Prefix: prefix} }

func (r Range) encode() *pb.KeyRange {
	return &pb.KeyRange{Prefix: []byte(r.Prefix), Start: []byte(r.Start), End: []byte(r.End)}
}

// Scanner iterates over the keys of a range. It need not be closed, and is not safe for concurrent
// use.
type Scanner struct {
	client *Client
	ctx    context.Context
	// request is nil after the last page.
	request  *pb.ScanRequest
	page     []*pb.KeyValue
	entry    Entry
	snapshot bool
	err      error
}

// Scan returns a Scanner for the keys of a range, in bytewise order. Pages are fetched on demand, and
// the client's timeout applies to each page. If the range lies within one hash tag, all pages are read
// from one snapshot, and the scan fails with [ErrSnapshotLost] if that snapshot is lost. Scan
// accepts [KeysOnly], [Reverse], [WithConsistency], [WithPageSize], [WithSegment] and [WithoutSnapshot].
func (c *Client) Scan(ctx context.Context, keys Range, opts ...Option) *Scanner {
	var o options
	err := o.apply(kindScan, opts)
	return &Scanner{client: c, ctx: ctx, err: err, request: &pb.ScanRequest{
		Range:          keys.encode(),
		Limit:          o.pageSize,
		Reverse:        o.reverse,
		KeysOnly:       o.keysOnly,
		Consistency:    string(o.consistency),
		Segment:        o.segment,
		TotalSegments:  o.segments,
		PreferSnapshot: !o.noSnapshot,
	}}
}

// Next advances to the next key. It returns false at the end of the range or after an error.
func (s *Scanner) Next() bool {
	for len(s.page) == 0 {
		if s.request == nil || s.err != nil {
			return false
		}
		var response pb.ScanResponse
		if s.err = s.client.newCall(s.ctx).read("Scan", s.request, &response); s.err != nil {
			return false
		}
		s.page, s.request.PageToken, s.snapshot = response.Items, response.NextPageToken, response.IsSnapshot
		if len(response.NextPageToken) == 0 {
			s.request = nil
		}
	}
	s.entry, s.page = decodeEntry(s.page[0]), s.page[1:]
	return true
}

// Entry returns the key to which Next has advanced.
func (s *Scanner) Entry() Entry { return s.entry }

// IsSnapshot reports whether all pages so far were read from one snapshot. It is false before the
// first call of Next, and for a range that spans hash tags.
func (s *Scanner) IsSnapshot() bool { return s.snapshot }

// Err returns the error that ended the scan, or nil.
func (s *Scanner) Err() error { return s.err }

// Count returns the number of keys in a range. It scans the keys, so its cost is proportional to the
// result, and it has the guarantees and the options of [Client.Scan].
func (c *Client) Count(ctx context.Context, keys Range, opts ...Option) (int, error) {
	scanner := c.Scan(ctx, keys, append([]Option{KeysOnly(), WithPageSize(maxPageSize)}, opts...)...)
	count := 0
	for scanner.Next() {
		count++
	}
	if err := scanner.Err(); err != nil {
		return 0, err
	}
	return count, nil
}

// DeletePrefix deletes the keys that start with prefix, which must not be empty, and returns how many
// it has deleted, also after an error. It is not atomic, so keys that are written meanwhile may
// remain. The client's timeout applies to each request.
func (c *Client) DeletePrefix(ctx context.Context, prefix string) (deleted int, err error) {
	if prefix == "" {
		return 0, invalidf("the prefix must not be empty, because that would delete all keys")
	}
	scanner := c.Scan(ctx, Prefix(prefix), KeysOnly(), WithPageSize(maxBatchOps), WithoutSnapshot())
	for more := true; more && err == nil; {
		var ops []Op
		for more && len(ops) < maxBatchOps {
			if more = scanner.Next(); more {
				ops = append(ops, OpDelete(scanner.Entry().Key))
			}
		}
		var results []Result
		results, err = c.Batch(ctx, ops)
		for _, result := range results {
			if result.Deleted {
				deleted++
			}
		}
	}
	if err == nil {
		err = scanner.Err()
	}
	return deleted, err
}
