// Package norikv is a client for the NoriKV key-value store.
//
// Create one [Client] for each cluster, and share it among all goroutines:
//
//	kv, err := norikv.New([]string{"node0:7447", "node1:7447", "node2:7447"})
//	if err != nil {
//		return err
//	}
//	defer kv.Close()
//	_, err = kv.Put(ctx, "greeting", []byte("hello"), norikv.WithTTL(time.Minute))
//
// Concurrent calls share one stream, and so do all watches and lock waits. A single client is
// therefore faster than several.
//
// # Deadlines and retries
//
// The client uses one gateway at a time, and fails over to the next endpoint when that gateway is
// unavailable or silent. A call retries transient failures until the deadline of its context, or
// for the client's timeout if the context has no deadline. Every write has an idempotency key, so
// a retry never applies it twice.
//
// # Errors
//
// Use [errors.Is] to test for [ErrConflict], [ErrUnavailable] and the other errors of this package,
// and [errors.As] to obtain the gRPC status from an [Error]. A call whose context is canceled
// returns [context.Canceled]. If a write is canceled or fails with ErrUnavailable, it may or may
// not have been applied.
//
// # Background work
//
// [Client.Watch], [Client.Lock] and [Client.KeepAlive] start goroutines that continue through
// outages. [Client.Close] stops all of them.
package norikv
