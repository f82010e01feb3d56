package norikv_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	norikv "github.com/norikv/norikv/proto/clients/go"
)

// The examples use the node at NORIKV_ENDPOINT, or at the default address.
func connect() *norikv.Client {
	endpoint := os.Getenv("NORIKV_ENDPOINT")
	if endpoint == "" {
		endpoint = "127.0.0.1:7447"
	}
	kv, err := norikv.New(strings.Split(endpoint, ","))
	if err != nil {
		log.Fatal(err)
	}
	return kv
}

func ExampleClient_Put() {
	ctx, kv := context.Background(), connect()
	defer kv.Close()

	version, err := kv.Put(ctx, "color", []byte("red"), norikv.WithTTL(time.Minute))
	if err != nil {
		log.Fatal(err)
	}
	// Only the first of two writes that depend on the same version succeeds.
	for _, color := range []string{"green", "blue"} {
		_, err := kv.Put(ctx, "color", []byte(color), norikv.IfMatch(version))
		fmt.Println(color, "conflicts:", errors.Is(err, norikv.ErrConflict))
	}
	// Output:
	// green conflicts: false
	// blue conflicts: true
}

func ExampleClient_Txn() {
	ctx, kv := context.Background(), connect()
	defer kv.Close()

	_, err := kv.Txn(ctx, []norikv.Op{
		norikv.OpPut("{bank}alice", []byte("70")),
		norikv.OpPut("{bank}bob", []byte("30")),
		norikv.OpDelete("{bank}carol"),
	})
	if err != nil {
		log.Fatal(err)
	}
	accounts, err := kv.Snapshot(ctx, []string{"{bank}alice", "{bank}carol"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(string(accounts[0].Value), accounts[1].Exists())
	// Output: 70 false
}

func ExampleClient_Scan() {
	ctx, kv := context.Background(), connect()
	defer kv.Close()

	ops := []norikv.Op{norikv.OpPut("fruit/pear", nil), norikv.OpPut("fruit/apple", nil)}
	if _, err := kv.Batch(ctx, ops); err != nil {
		log.Fatal(err)
	}
	scanner := kv.Scan(ctx, norikv.Prefix("fruit/"), norikv.KeysOnly())
	for scanner.Next() {
		fmt.Println(scanner.Entry().Key)
	}
	if err := scanner.Err(); err != nil {
		log.Fatal(err)
	}
	// Output:
	// fruit/apple
	// fruit/pear
}

func ExampleClient_DeletePrefix() {
	ctx, kv := context.Background(), connect()
	defer kv.Close()

	var ops []norikv.Op
	for i := 0; i < 2500; i++ {
		ops = append(ops, norikv.OpPut(fmt.Sprint("cache/", i), nil))
	}
	if _, err := kv.Batch(ctx, ops); err != nil {
		log.Fatal(err)
	}
	fmt.Println(kv.DeletePrefix(ctx, "cache/1"))
	fmt.Println(kv.Count(ctx, norikv.Prefix("cache/")))
	// Output:
	// 1111 <nil>
	// 1389 <nil>
}

func ExampleClient_KeepAlive() {
	ctx, kv := context.Background(), connect()
	defer kv.Close()

	watcher, err := kv.WatchRange(ctx, norikv.Prefix("web/"), norikv.WithoutInitialState())
	if err != nil {
		log.Fatal(err)
	}
	defer watcher.Close()
	printNext := func() {
		event := (<-watcher.Updates()).Events[0]
		fmt.Println(event.Type, event.Key)
	}

	registration, err := kv.KeepAlive(ctx, "web/1", []byte("10.0.0.1:80"), time.Minute)
	if err != nil {
		log.Fatal(err)
	}
	printNext()
	if err := registration.Close(ctx); err != nil {
		log.Fatal(err)
	}
	printNext()
	// Output:
	// PUT web/1
	// DELETE web/1
}

func ExampleClient_Lock() {
	ctx, kv := context.Background(), connect()
	defer kv.Close()

	lock, err := kv.Lock(ctx, "{report}lock")
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Unlock(ctx)

	_, err = kv.TryLock(ctx, "{report}lock")
	fmt.Println("held:", errors.Is(err, norikv.ErrLockHeld))

	// This write cannot succeed after another client has acquired the lock.
	_, err = lock.Txn(ctx, []norikv.Op{norikv.OpPut("{report}state", []byte("done"))})
	fmt.Println("error:", err)
	// Output:
	// held: true
	// error: <nil>
}
