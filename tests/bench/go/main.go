// The load generator of tests/bench/go_client. It runs one measurement, and prints the result as JSON.
// It uses only the API of the last release, so that it can also be built with that client.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"

	norikv "github.com/norikv/norikv/proto/clients/go"
)

var (
	mode      = flag.String("mode", "library", "library, or bare stubs for NoriKV (unary) or etcd (etcd)")
	endpoints = flag.String("endpoints", "127.0.0.1:7447", "addresses, of which the stubs use the first")
	operation = flag.String("operation", "put", "put, get, or fill to write every key once")
	callers   = flag.Int("callers", 1, "number of goroutines")
	duration  = flag.Duration("duration", time.Second, "duration of the measurement")
	keyCount  = flag.Int("keys", 10000, "number of keys")
	large     = flag.Bool("large", false, "also write values of 1 MiB, one at a time")
	outage    = flag.Bool("outage", false, "also send calls to shards that must be unavailable")
)

const (
	valueBytes     = 256
	attemptTimeout = 5 * time.Second

	// During an outage, the keys have tagCount hash tags, so that few calls can find their shards.
	tagCount = 64
)

// store gets a key if value is nil, and otherwise puts it.
type store func(ctx context.Context, key string, value []byte) error

func openLibrary() store {
	kv, err := norikv.New([]string{*endpoints})
	if err != nil {
		log.Fatal(err)
	}
	return func(ctx context.Context, key string, value []byte) (err error) {
		if value == nil {
			_, err = kv.Get(ctx, key)
		} else {
			_, err = kv.Put(ctx, key, value)
		}
		return err
	}
}

// openStubs sends one unary call per request. Both systems use field 1 for the key and field 2 for
// the value. The responses are not decoded, so the calls are slightly cheaper than generated stubs.
func openStubs(getMethod, putMethod string) store {
	conn, err := grpc.Dial(strings.Split(*endpoints, ",")[0], grpc.WithInsecure())
	if err != nil {
		log.Fatal(err)
	}
	return func(ctx context.Context, key string, value []byte) error {
		fields := protowire.AppendTag(make([]byte, 0, len(key)+len(value)+16), 1, protowire.BytesType)
		fields, method := protowire.AppendString(fields, key), getMethod
		if value != nil {
			fields = protowire.AppendTag(fields, 2, protowire.BytesType)
			fields, method = protowire.AppendBytes(fields, value), putMethod
		}
		var request, response emptypb.Empty
		request.ProtoReflect().SetUnknown(fields)
		ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
		defer cancel()
		return conn.Invoke(ctx, method, &request, &response)
	}
}

func openUnary() store { return openStubs("/norikv.v1.Kv/Get", "/norikv.v1.Kv/Put") }

// inParallel runs f(0) to f(count-1) in goroutines, and waits for them.
func inParallel(count int, f func(i int)) {
	var group sync.WaitGroup
	for i := 0; i < count; i++ {
		group.Add(1)
		go func(i int) {
			defer group.Done()
			f(i)
		}(i)
	}
	group.Wait()
}

// partitionTags returns the hash tags whose shards are available, and the other tags.
func partitionTags() (available, unavailable []string) {
	probe := openUnary()
	ctx, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	var mu sync.Mutex
	inParallel(tagCount, func(i int) {
		tag := fmt.Sprintf("{%d}", i)
		err := probe(ctx, tag, nil)
		mu.Lock()
		defer mu.Unlock()
		if err == nil {
			available = append(available, tag)
		} else {
			unavailable = append(unavailable, tag)
		}
	})
	if len(available) == 0 || len(unavailable) == 0 {
		log.Fatalf("%d of %d hash tags are available; expected a partial outage", len(available), tagCount)
	}
	return available, unavailable
}

func randomBytes(size int) []byte {
	data := make([]byte, size)
	rand.Read(data)
	return data
}

func cpuTime() time.Duration {
	var usage syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &usage); err != nil {
		log.Fatal(err)
	}
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

// measure runs a closed loop for each caller, and returns the statistics of the calls.
func measure(send store, keys []string, value []byte, duration time.Duration) map[string]float64 {
	var failures atomic.Int64
	latencies := make([][]time.Duration, *callers)
	start, cpuBefore := time.Now(), cpuTime()
	inParallel(*callers, func(i int) {
		// This generator is cheap to seed, which matters with many callers in a short measurement.
		state := rand.Uint64()
		for before := time.Now(); before.Sub(start) < duration; {
			state = state*6364136223846793005 + 1442695040888963407
			err := send(context.Background(), keys[(state>>33)%uint64(len(keys))], value)
			if err != nil && failures.Add(1) == 1 {
				log.Print(err)
			}
			after := time.Now()
			latencies[i], before = append(latencies[i], after.Sub(before)), after
		}
	})
	elapsed, cpu := time.Since(start), cpuTime()-cpuBefore

	var all []time.Duration
	for _, each := range latencies {
		all = append(all, each...)
	}
	sort.Slice(all, func(i, j int) bool { return all[i] < all[j] })
	return map[string]float64{
		"per_second":    float64(int64(len(all))-failures.Load()) / elapsed.Seconds(),
		"p50_ms":        all[len(all)/2].Seconds() * 1e3,
		"p99_ms":        all[len(all)*99/100].Seconds() * 1e3,
		"client_cpu_us": cpu.Seconds() * 1e6 / float64(len(all)),
		"errors":        float64(failures.Load()),
	}
}

func main() {
	flag.Parse()
	rand.Seed(time.Now().UnixNano())
	var send store
	switch *mode {
	case "library":
		send = openLibrary()
	case "unary":
		send = openUnary()
	case "etcd":
		send = openStubs("/etcdserverpb.KV/Range", "/etcdserverpb.KV/Put")
	default:
		log.Fatalf("unknown mode %q", *mode)
	}

	ctx, tags, unavailable := context.Background(), []string{""}, []string(nil)
	if *outage {
		tags, unavailable = partitionTags()
	}
	keys := make([]string, *keyCount)
	for i := range keys {
		keys[i] = fmt.Sprintf("%sbench/%08d", tags[i%len(tags)], i)
	}
	var value []byte
	if *operation != "get" {
		value = randomBytes(valueBytes)
	}
	if *operation == "fill" {
		inParallel(*callers, func(first int) {
			for i := first; i < len(keys); i += *callers {
				if err := send(ctx, keys[i], value); err != nil {
					log.Fatal(err)
				}
			}
		})
		return
	}

	for _, tag := range unavailable {
		go func(key string) {
			// The stubs do not back off, so the pause limits their rate if the calls fail at once.
			for ; ; time.Sleep(time.Second) {
				send(ctx, key, value)
			}
		}(tag)
	}
	var largeWrites atomic.Int64
	if *large {
		go func() {
			for value := randomBytes(1 << 20); ; largeWrites.Add(1) {
				if err := send(ctx, tags[0]+"large", value); err != nil {
					log.Fatal(err)
				}
			}
		}()
	}
	measure(send, keys, value, *duration/4)
	largeWrites.Store(0)
	result := measure(send, keys, value, *duration)
	result["large_per_second"] = float64(largeWrites.Load()) / duration.Seconds()
	if err := json.NewEncoder(os.Stdout).Encode(result); err != nil {
		log.Fatal(err)
	}
}
