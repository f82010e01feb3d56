// Command etcd_size runs one step on a large keyspace with etcd's own client library, verifies the
// responses, and prints the result as JSON. tests/bench/keyspace-size builds and runs it.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math"
	"math/rand"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
)

const (
	prefix     = "/registry/pods/"
	pageKeys   = 500
	valueBytes = 300
)

var (
	endpoint = flag.String("endpoint", "", "the address of the server")
	pids     = flag.String("pids", "", "the server's process IDs, separated by commas")
	step     = flag.String("step", "", "the name of the step")
	first    = flag.Int("first", 0, "the first key to fill")
	keys     = flag.Int("keys", 100000, "the number of keys")
	callers  = flag.Int("callers", 1, "number of closed-loop callers")
	writes   = flag.Int("writes", 0, "updates per second in the background")
	duration = flag.Duration("duration", 2*time.Second, "length of the measurement")

	ctx    = context.Background()
	client *clientv3.Client
)

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func require(condition bool) {
	if !condition {
		log.Panic("unexpected response")
	}
}

func keyAt(hash uint64) string { return fmt.Sprintf("%s%09x", prefix, hash) }

// key scatters the keys, so that neighbors are written far apart.
func key(number int) string { return keyAt(uint64(uint32(number) * 2654435761)) }

// put returns the operation that writes a key. Half of the value is compressible.
func put(name string) clientv3.Op {
	value := make([]byte, valueBytes)
	rand.Read(value[:valueBytes/2])
	return clientv3.OpPut(name, string(value))
}

func update() {
	name := key(rand.Intn(*keys))
	exists := clientv3.Compare(clientv3.ModRevision(name), ">", 0)
	require(must(client.Txn(ctx).If(exists).Then(put(name)).Commit()).Succeeded)
}

func get(start, end string, options ...clientv3.OpOption) *clientv3.GetResponse {
	return must(client.Get(ctx, start, append(options, clientv3.WithRange(end))...))
}

// unusedEnd returns an end of the prefix that no earlier request has had.
func unusedEnd() string { return fmt.Sprintf("%sz%d", prefix, rand.Int63()) }

// fill puts the keys from -first on, in transactions of 100 keys.
func fill() {
	var next atomic.Int64
	next.Store(int64(*first))
	inParallel(8, func(int) {
		for end := int(next.Add(100)); end <= *keys; end = int(next.Add(100)) {
			var puts []clientv3.Op
			for number := end - 100; number < end; number++ {
				puts = append(puts, put(key(number)))
			}
			must(client.Txn(ctx).Then(puts...).Commit())
		}
	})
}

// listing reads the first page of the caller's part of the keys, and returns the operation that
// reads the next page. After the last page, the listing starts again.
func listing(caller int, isFixed bool) func() {
	part := uint64(math.MaxUint32)/uint64(*callers) + 1
	start, end := keyAt(uint64(caller)*part), keyAt(uint64(caller+1)*part)
	next, revision, remaining := start, int64(0), int64(-1)
	operation := func() {
		page := get(next, end, clientv3.WithLimit(pageKeys), clientv3.WithRev(revision))
		require(remaining < 0 || page.Count == remaining)
		next, remaining = string(page.Kvs[len(page.Kvs)-1].Key)+"\x00", page.Count-pageKeys
		if isFixed && revision == 0 {
			revision = page.Header.Revision
		}
		if !page.More {
			next, remaining = start, -1
		}
	}
	operation()
	return operation
}

func sorted(target clientv3.SortTarget, order clientv3.SortOrder) func() {
	return func() {
		page := get(prefix, unusedEnd(), clientv3.WithSort(target, order), clientv3.WithLimit(1))
		require(len(page.Kvs) == 1 && page.Count == int64(*keys))
	}
}

// newOperation prepares a caller, and returns the operation that the caller repeats.
func newOperation(caller int) func() {
	count := func(end string) {
		require(get(prefix, end, clientv3.WithCountOnly()).Count == int64(*keys))
	}
	switch *step {
	case "get":
		return func() { require(must(client.Get(ctx, key(rand.Intn(*keys)))).Count == 1) }
	case "update":
		return update
	case "count":
		return func() { count(unusedEnd()) }
	case "recount":
		end := unusedEnd()
		count(end)
		return func() { count(end) }
	case "small-page":
		width := uint64(math.MaxUint32) / uint64(*keys) * (pageKeys + 20)
		return func() {
			start := uint64(rand.Int63n(int64(math.MaxUint32 - width)))
			page := get(keyAt(start), keyAt(start+width), clientv3.WithLimit(pageKeys))
			require(len(page.Kvs) == pageKeys)
		}
	case "later-page", "later-page-fixed":
		return listing(caller, *step == "later-page-fixed")
	case "last-key":
		return sorted(clientv3.SortByKey, clientv3.SortDescend)
	case "last-modified":
		return sorted(clientv3.SortByModRevision, clientv3.SortDescend)
	case "first-created":
		return sorted(clientv3.SortByCreateRevision, clientv3.SortAscend)
	case "highest-version":
		return sorted(clientv3.SortByVersion, clientv3.SortDescend)
	case "list":
		return func() {
			next := listing(0, true)
			for range *keys/pageKeys - 1 {
				next()
			}
		}
	case "delete":
		*duration = 0
		return func() {
			limited, cancel := context.WithTimeout(ctx, 5*time.Minute)
			defer cancel()
			deletion := must(client.Delete(limited, prefix, clientv3.WithPrefix()))
			require(deletion.Deleted == int64(*keys))
		}
	}
	log.Fatalf("unknown step %q", *step)
	return nil
}

func inParallel(count int, function func(int)) {
	var group sync.WaitGroup
	for number := range count {
		group.Add(1)
		go func() {
			defer group.Done()
			function(number)
		}()
	}
	group.Wait()
}

// serverCPU returns the CPU time of all threads of the server.
func serverCPU() (total time.Duration) {
	for _, pid := range strings.Split(*pids, ",") {
		for _, path := range must(filepath.Glob("/proc/" + pid + "/task/*/schedstat")) {
			if text, err := os.ReadFile(path); err == nil {
				total += time.Duration(must(strconv.Atoi(strings.Fields(string(text))[0])))
			}
		}
	}
	return total
}

func main() {
	flag.Parse()
	client = must(clientv3.New(clientv3.Config{Endpoints: []string{*endpoint}}))
	if *step == "fill" {
		fill()
		return
	}
	operations := make([]func(), *callers)
	inParallel(*callers, func(caller int) { operations[caller] = newOperation(caller) })
	if *writes > 0 {
		go func() {
			for range time.Tick(time.Second / time.Duration(*writes/10)) {
				for range 10 {
					go update()
				}
			}
		}()
	}
	var count atomic.Int64
	started, cpu := time.Now(), serverCPU()
	inParallel(*callers, func(caller int) {
		for isFirst := true; isFirst || time.Since(started) < *duration; isFirst = false {
			operations[caller]()
			count.Add(1)
		}
	})
	require(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"per_second": float64(count.Load()) / time.Since(started).Seconds(),
		"cpu_ms":     (serverCPU() - cpu).Seconds() * 1000 / float64(count.Load()),
	}) == nil)
}
