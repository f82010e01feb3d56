package norikv

import (
	"context"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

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
	request *pb.ScanRequest
	page    []*pb.KeyValue
	entry   Entry
	err     error
}

// Scan returns a Scanner for the keys of a range, in bytewise order. Pages are fetched on demand, so
// a scan is not a snapshot, and the client's timeout applies to each page. Scan accepts [KeysOnly],
// [Reverse], [WithConsistency], [WithPageSize] and [WithSegment].
func (c *Client) Scan(ctx context.Context, keys Range, opts ...Option) *Scanner {
	var o options
	err := o.apply(kindScan, opts)
	return &Scanner{client: c, ctx: ctx, err: err, request: &pb.ScanRequest{
		Range:         keys.encode(),
		Limit:         o.pageSize,
		Reverse:       o.reverse,
		KeysOnly:      o.keysOnly,
		Consistency:   string(o.consistency),
		Segment:       o.segment,
		TotalSegments: o.segments,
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
		s.page, s.request.PageToken = response.Items, response.NextPageToken
		if len(response.NextPageToken) == 0 {
			s.request = nil
		}
	}
	s.entry, s.page = decodeEntry(s.page[0]), s.page[1:]
	return true
}

// Entry returns the key to which Next has advanced.
func (s *Scanner) Entry() Entry { return s.entry }

// Err returns the error that ended the scan, or nil.
func (s *Scanner) Err() error { return s.err }
