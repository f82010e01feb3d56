// Command etcd_client runs one workload with etcd's own client library, and prints the result as
// JSON. tests/bench/keyspace builds and runs it.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"log"
	"math/rand"
	"os"
	"slices"
	"strings"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

const keyCount = 100000

var (
	endpoints = flag.String("endpoints", "", "addresses, separated by commas")
	workload  = flag.String("workload", "", "the name of the workload, or fill")
	callers   = flag.Int("callers", 1, "number of closed-loop callers")
	duration  = flag.Duration("duration", time.Second, "length of the measurement")

	ctx   = context.Background()
	value = randomValue()
)

func randomValue() string {
	bytes := make([]byte, 256)
	rand.Read(bytes)
	return string(bytes)
}

func must[T any](result T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return result
}

func require(condition bool) {
	if !condition {
		log.Fatal("unexpected response")
	}
}

func key(number int) string { return fmt.Sprintf("key/%05d", number) }

// watchOwnPuts returns an operation that puts a key and waits until all watches have its event.
func watchOwnPuts(client *clientv3.Client, caller, watchCount int) func() {
	name := fmt.Sprintf("watched/%d", caller)
	var watches []clientv3.WatchChan
	for range watchCount {
		watch := client.Watch(ctx, name, clientv3.WithCreatedNotify())
		require((<-watch).Created)
		watches = append(watches, watch)
	}
	return func() {
		revision := must(client.Put(ctx, name, value)).Header.Revision
		for _, watch := range watches {
			require((<-watch).Events[0].Kv.ModRevision == revision)
		}
	}
}

// newOperation prepares a caller, and returns the operation that the caller repeats.
func newOperation(client *clientv3.Client, caller int) func() {
	switch *workload {
	case "put":
		return func() { must(client.Put(ctx, key(rand.Intn(keyCount)), value)) }
	case "get":
		return func() { require(must(client.Get(ctx, key(rand.Intn(keyCount)))).Count == 1) }
	case "transaction":
		name := fmt.Sprintf("swapped/%d", caller)
		revision := must(client.Put(ctx, name, value)).Header.Revision
		return func() {
			response := must(client.Txn(ctx).
				If(clientv3.Compare(clientv3.ModRevision(name), "=", revision)).
				Then(clientv3.OpPut(name, value)).Else(clientv3.OpGet(name)).Commit())
			require(response.Succeeded)
			revision = response.Header.Revision
		}
	case "list":
		return func() {
			prefix := key(rand.Intn(keyCount))[:len("key/000")]
			require(len(must(client.Get(ctx, prefix, clientv3.WithPrefix())).Kvs) == 100)
		}
	case "page":
		return func() {
			prefix := key(rand.Intn(keyCount))[:len("key/0")]
			page := must(client.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithLimit(500)))
			require(len(page.Kvs) == 500 && page.Count == 10000)
		}
	case "watch":
		return watchOwnPuts(client, caller, 1)
	case "fan-out":
		return watchOwnPuts(client, caller, 100)
	case "keep-alive":
		request := pb.LeaseKeepAliveRequest{ID: int64(must(client.Grant(ctx, 600)).ID)}
		stream := must(pb.NewLeaseClient(client.ActiveConnection()).LeaseKeepAlive(ctx))
		return func() { require(stream.Send(&request) == nil && must(stream.Recv()).TTL > 0) }
	}
	log.Fatalf("unknown workload %q", *workload)
	return nil
}

func fill(client *clientv3.Client) {
	for first := 0; first < keyCount; first += 100 {
		var puts []clientv3.Op
		for number := range 100 {
			puts = append(puts, clientv3.OpPut(key(first+number), randomValue()))
		}
		must(client.Txn(ctx).Then(puts...).Commit())
	}
}

func main() {
	flag.Parse()
	var clients []*clientv3.Client
	for _, address := range strings.Split(*endpoints, ",") {
		clients = append(clients, must(clientv3.New(clientv3.Config{Endpoints: []string{address}})))
	}
	if *workload == "fill" {
		fill(clients[0])
		return
	}

	// Each caller alternates between the nodes, so that the result does not depend on the leader.
	operations := make([][]func(), *callers)
	for caller := range operations {
		for node, client := range clients {
			operations[caller] = append(operations[caller],
				newOperation(client, caller*len(clients)+node))
		}
	}
	latencies := make([][]time.Duration, *callers)
	var group sync.WaitGroup
	started := time.Now()
	for caller := range operations {
		group.Add(1)
		go func() {
			defer group.Done()
			for turn := caller; time.Since(started) < *duration; turn++ {
				sent := time.Now()
				operations[caller][turn%len(clients)]()
				latencies[caller] = append(latencies[caller], time.Since(sent))
			}
		}()
	}
	group.Wait()
	elapsed := time.Since(started)
	all := slices.Sorted(slices.Values(slices.Concat(latencies...)))
	require(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"count":      float64(len(all)),
		"per_second": float64(len(all)) / elapsed.Seconds(),
		"p99_ms":     all[len(all)*99/100].Seconds() * 1000,
	}) == nil)
}
