// The conformance driver of the Go client. ../../README.md describes its protocol.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	norikv "github.com/norikv/norikv/proto/clients/go"
)

type object = map[string]any

// latin1 is a byte string whose JSON form has one character per byte.
type latin1 string

func (s latin1) MarshalText() ([]byte, error) {
	runes := make([]rune, len(s))
	for i := range runes {
		runes[i] = rune(s[i])
	}
	return []byte(string(runes)), nil
}

func (s *latin1) UnmarshalText(text []byte) error {
	var bytes []byte
	for _, r := range string(text) {
		bytes = append(bytes, byte(r))
	}
	*s = latin1(bytes)
	return nil
}

type command struct {
	ID, Target         int
	Op, Client, Handle string
	TimeoutMs          *int64 `json:"timeout_ms"`

	Endpoints        []string
	Token            string
	CAFile           string `json:"ca_file"`
	CertFile         string `json:"cert_file"`
	KeyFile          string `json:"key_file"`
	DefaultTimeoutMs *int64 `json:"default_timeout_ms"`

	Key            latin1
	Value          *latin1
	Delta          int64 `json:",string"`
	Consistency    norikv.Consistency
	TTLMs          int64  `json:"ttl_ms"`
	KeepTTL        bool   `json:"keep_ttl"`
	IfMatch        string `json:"if_match"`
	IdempotencyKey string `json:"idempotency_key"`
	Ops            []command

	Prefix, Start, End latin1
	Reverse            bool
	KeysOnly           bool   `json:"keys_only"`
	PageSize           uint32 `json:"page_size"`
	InitialState       *bool  `json:"initial_state"`
	WaitMs             *int64 `json:"wait_ms"`

	Mode, Method string
	Callers      int
	DurationMs   int64 `json:"duration_ms"`
}

// handles maps names to clients and the objects that they create. cancels maps the ID of each
// command in progress to its context.CancelFunc.
var handles, cancels sync.Map

func main() {
	var mu sync.Mutex
	input, output := json.NewDecoder(os.Stdin), json.NewEncoder(os.Stdout)
	for {
		var c command
		if err := input.Decode(&c); err == io.EOF {
			return
		} else if err != nil {
			log.Fatal(err)
		}
		// The context is not canceled afterward, because a watch continues to use it.
		ctx, cancel := context.WithCancel(context.Background())
		cancels.Store(c.ID, cancel)
		go func() {
			response := outcome(c.run(ctx))
			cancels.Delete(c.ID)
			response["id"] = c.ID
			mu.Lock()
			defer mu.Unlock()
			if err := output.Encode(response); err != nil {
				log.Fatal(err)
			}
		}()
	}
}

func outcome(result any, err error) object {
	if err != nil {
		return object{"error": classify(err), "message": err.Error()}
	}
	return object{"result": result}
}

func classify(err error) string {
	for target, name := range map[error]string{
		norikv.ErrUnavailable:  "unavailable",
		norikv.ErrConflict:     "conflict",
		norikv.ErrLockHeld:     "lock_held",
		norikv.ErrLockLost:     "lock_lost",
		norikv.ErrSnapshotLost: "snapshot_lost",
		norikv.ErrTLS:          "tls",
		context.Canceled:       "canceled",
	} {
		if errors.Is(err, target) {
			return name
		}
	}
	var e *norikv.Error
	if errors.As(err, &e) {
		switch e.Code {
		case codes.Unauthenticated:
			return "unauthenticated"
		case codes.PermissionDenied:
			return "permission_denied"
		case codes.InvalidArgument:
			return "invalid"
		}
	}
	return "other"
}

func ms(n int64) time.Duration { return time.Duration(n) * time.Millisecond }

func (c *command) run(ctx context.Context) (any, error) {
	switch c.Op {
	case "hello":
		return object{"unsupported": []string{}}, nil
	case "open":
		kv, err := c.open()
		return nil, register(c.Client, kv, err)
	case "cancel":
		if cancel, ok := cancels.Load(c.Target); ok {
			cancel.(context.CancelFunc)()
		}
		return nil, nil
	case "bench":
		return c.bench(ctx)
	}
	name := c.Client
	if name == "" {
		name = c.Handle
	}
	if c.TimeoutMs != nil && c.Op == "watch" {
		c.WaitMs = c.TimeoutMs
	} else if c.TimeoutMs != nil {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, ms(*c.TimeoutMs))
		defer cancel()
	}
	switch handle, _ := handles.Load(name); handle := handle.(type) {
	case *norikv.Client:
		return c.runClient(ctx, handle)
	case *norikv.Watcher:
		return c.runWatcher(handle)
	case *norikv.Lock:
		return c.runLock(ctx, handle)
	case *norikv.KeepAlive:
		return c.runKeepAlive(ctx, handle)
	}
	return nil, fmt.Errorf("unknown handle %q", name)
}

func register(name string, handle any, err error) error {
	if err == nil {
		handles.Store(name, handle)
	}
	return err
}

func (c *command) open() (*norikv.Client, error) {
	opts := []norikv.ClientOption{norikv.WithToken(c.Token)}
	if c.CAFile != "" {
		opts = append(opts, norikv.WithTLS(norikv.TLS{CAFile: c.CAFile, CertFile: c.CertFile, KeyFile: c.KeyFile}))
	}
	if c.DefaultTimeoutMs != nil {
		opts = append(opts, norikv.WithTimeout(ms(*c.DefaultTimeoutMs)))
	}
	return norikv.New(c.Endpoints, opts...)
}

func (c *command) value() []byte {
	if c.Value == nil {
		return nil
	}
	return []byte(*c.Value)
}

func (c *command) options() (opts []norikv.Option) {
	add := func(present bool, opt norikv.Option) {
		if present {
			opts = append(opts, opt)
		}
	}
	var version norikv.Version
	fmt.Sscanf(c.IfMatch, "%d.%d", &version.Term, &version.Index)
	add(c.IfMatch != "", norikv.IfMatch(version))
	add(c.Consistency != "", norikv.WithConsistency(c.Consistency))
	add(c.TTLMs != 0, norikv.WithTTL(ms(c.TTLMs)))
	add(c.KeepTTL, norikv.KeepTTL())
	add(c.IdempotencyKey != "", norikv.WithIdempotencyKey(c.IdempotencyKey))
	add(c.Reverse, norikv.Reverse())
	add(c.KeysOnly, norikv.KeysOnly())
	add(c.PageSize != 0, norikv.WithPageSize(c.PageSize))
	add(c.InitialState != nil && !*c.InitialState, norikv.WithoutInitialState())
	add(c.Op == "lock" && c.Value != nil, norikv.WithValue(c.value()))
	if c.WaitMs != nil {
		add(true, norikv.WithWait(ms(*c.WaitMs)))
	}
	return opts
}

func (c *command) runClient(ctx context.Context, kv *norikv.Client) (any, error) {
	key, value, opts := string(c.Key), c.value(), c.options()
	keys := norikv.Range{Prefix: string(c.Prefix), Start: string(c.Start), End: string(c.End)}
	var r norikv.Result
	switch c.Op {
	case "close":
		return nil, kv.Close()
	case "get":
		r.Entry, r.Err = kv.Get(ctx, key, opts...)
	case "put":
		r.Version, r.Err = kv.Put(ctx, key, value, opts...)
	case "delete":
		r.Deleted, r.Err = kv.Delete(ctx, key, opts...)
	case "increment":
		r, err := kv.Increment(ctx, key, c.Delta, opts...)
		return c.result(r), err
	case "touch":
		// The TTL is an argument of Touch instead of an option.
		ttl := ms(c.TTLMs)
		c.TTLMs = 0
		existed, err := kv.Touch(ctx, key, ttl, c.options()...)
		return object{"existed": existed}, err
	case "batch":
		results, err := kv.Batch(ctx, c.ops(), opts...)
		if results != nil {
			err = nil
		}
		return object{"results": c.outcomes(results)}, err
	case "txn":
		if len(c.Ops) > 0 && c.Ops[0].Op == "get" {
			return c.snapshot(ctx, kv)
		}
		results, err := kv.Txn(ctx, c.ops(), opts...)
		if errors.Is(err, norikv.ErrConflict) {
			return object{"succeeded": false}, nil
		}
		return object{"succeeded": true, "results": c.outcomes(results)}, err
	case "scan":
		items, scanner := []object{}, kv.Scan(ctx, keys, opts...)
		for scanner.Next() {
			items = append(items, item(scanner.Entry()))
		}
		return object{"items": items}, scanner.Err()
	case "count":
		count, err := kv.Count(ctx, keys, opts...)
		return object{"count": count}, err
	case "delete_prefix":
		count, err := kv.DeletePrefix(ctx, keys.Prefix)
		return object{"count": count}, err
	case "watch":
		if key != "" {
			watcher, err := kv.Watch(ctx, key, opts...)
			return nil, register(c.Handle, watcher, err)
		}
		watcher, err := kv.WatchRange(ctx, keys, opts...)
		return nil, register(c.Handle, watcher, err)
	case "lock":
		lock, err := kv.Lock(ctx, key, opts...)
		if register(c.Handle, lock, err) != nil {
			return nil, err
		}
		return object{"token": lock.FencingToken()}, nil
	case "keep_alive":
		keepAlive, err := kv.KeepAlive(ctx, key, value, ms(c.TTLMs))
		return nil, register(c.Handle, keepAlive, err)
	default:
		return nil, fmt.Errorf("unknown command %q", c.Op)
	}
	return c.result(r), r.Err
}

func (c *command) snapshot(ctx context.Context, kv *norikv.Client) (any, error) {
	keys := make([]string, len(c.Ops))
	for i, op := range c.Ops {
		keys[i] = string(op.Key)
	}
	entries, err := kv.Snapshot(ctx, keys, c.Ops[0].options()...)
	results := make([]norikv.Result, len(entries))
	for i, entry := range entries {
		results[i].Entry = entry
	}
	return object{"succeeded": true, "results": c.outcomes(results)}, err
}

func (c *command) runWatcher(watcher *norikv.Watcher) (any, error) {
	if c.Op == "watch_close" {
		watcher.Close()
		return nil, nil
	}
	update, ok := <-watcher.Updates()
	if !ok {
		return nil, watcher.Err()
	}
	events := make([]object, len(update.Events))
	for i, event := range update.Events {
		events[i] = item(event.Entry)
		events[i]["type"] = strings.ToLower(event.Type.String())
	}
	return object{"reset": update.Reset, "events": events}, nil
}

func (c *command) runLock(ctx context.Context, lock *norikv.Lock) (any, error) {
	switch c.Op {
	case "lock_check":
		return object{"held": lock.Err() == nil}, nil
	case "lock_wait_lost":
		<-lock.Context().Done()
		return nil, nil
	}
	return nil, lock.Unlock(ctx)
}

func (c *command) runKeepAlive(ctx context.Context, keepAlive *norikv.KeepAlive) (any, error) {
	if c.Op == "keep_alive_close" {
		return nil, keepAlive.Close(ctx)
	}
	<-keepAlive.Done()
	if err := keepAlive.Err(); !errors.Is(err, norikv.ErrConflict) {
		return nil, fmt.Errorf("the renewals stopped without a conflict: %v", err)
	}
	return nil, nil
}

func (c *command) ops() []norikv.Op {
	ops := make([]norikv.Op, len(c.Ops))
	for i, op := range c.Ops {
		switch key, opts := string(op.Key), op.options(); op.Op {
		case "get":
			ops[i] = norikv.OpGet(key, opts...)
		case "put":
			ops[i] = norikv.OpPut(key, op.value(), opts...)
		case "delete":
			ops[i] = norikv.OpDelete(key, opts...)
		case "increment":
			ops[i] = norikv.OpIncrement(key, op.Delta, opts...)
		case "check":
			ops[i] = norikv.OpCheck(key, opts...)
		}
	}
	return ops
}

func (c *command) outcomes(results []norikv.Result) []object {
	outcomes := make([]object, len(results))
	for i, result := range results {
		outcomes[i] = outcome(c.Ops[i].result(result), result.Err)
	}
	return outcomes
}

func (c *command) result(r norikv.Result) any {
	switch {
	case c.Op == "get" && r.Exists():
		return item(r.Entry)
	case c.Op == "put":
		return object{"version": r.Version.String()}
	case c.Op == "delete":
		return object{"deleted": r.Deleted}
	case c.Op == "increment":
		return object{"value": fmt.Sprint(r.Counter)}
	}
	return nil
}

func item(e norikv.Entry) object {
	return object{"key": latin1(e.Key), "value": latin1(e.Value), "version": e.Version.String(),
		"ttl_ms": e.TTL.Milliseconds()}
}
