// This example increments a counter on a secured NoriKV cluster, and receives the change through a
// watch. It shows TLS, a token, failover between gateways, and safe retries.
//
// Usage: example ADDRESS[,ADDRESS]... CA_FILE TOKEN_FILE
package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "example/norikvpb"
)

const maxAttempts = 10

// cluster holds one stub for each gateway. It is not safe for concurrent use.
type cluster struct {
	gateways []pb.KvClient
	current  int
}

func connect(addresses []string, caFile string) (*cluster, error) {
	tls, err := credentials.NewClientTLSFromFile(caFile, "")
	if err != nil {
		return nil, err
	}
	c := &cluster{}
	for _, address := range addresses {
		connection, err := grpc.Dial(address, grpc.WithTransportCredentials(tls))
		if err != nil {
			return nil, err
		}
		c.gateways = append(c.gateways, pb.NewKvClient(connection))
	}
	return c, nil
}

// retry calls send, and calls it again with the next gateway after a transient error. This is safe
// for reads, and for writes that use the same idempotency key in every attempt.
func (c *cluster) retry(send func(pb.KvClient) error) error {
	for attempt := 1; ; attempt++ {
		err := send(c.gateways[c.current])
		code := status.Code(err)
		transient := code == codes.Unavailable || code == codes.DeadlineExceeded ||
			code == codes.ResourceExhausted
		if !transient || attempt == maxAttempts {
			return err
		}
		c.current = (c.current + 1) % len(c.gateways)
		time.Sleep(25 * time.Millisecond << attempt)
	}
}

// increment adds one to a counter exactly once, and returns the new value.
func (c *cluster) increment(ctx context.Context, key []byte) (value int64, err error) {
	id := make([]byte, 16)
	if _, err := rand.Read(id); err != nil {
		return 0, err
	}
	request := &pb.IncrementRequest{Key: key, Delta: 1, IdempotencyKey: hex.EncodeToString(id)}
	err = c.retry(func(kv pb.KvClient) error {
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		response, err := kv.Increment(ctx, request)
		value = response.GetValue()
		return err
	})
	return value, err
}

// watch returns a stream that delivers every later change of a key.
func (c *cluster) watch(ctx context.Context, key []byte) (stream pb.Kv_WatchClient, err error) {
	request := &pb.WatchRequest{Target: &pb.WatchRequest_Key{Key: key}}
	err = c.retry(func(kv pb.KvClient) (err error) {
		var response *pb.WatchResponse
		stream, err = kv.Watch(ctx, request)
		for err == nil && !response.GetSynced() {
			response, err = stream.Recv()
		}
		return err
	})
	return stream, err
}

func run(addresses, caFile, tokenFile string) error {
	token, err := os.ReadFile(tokenFile)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(metadata.AppendToOutgoingContext(context.Background(),
		"authorization", "Bearer "+strings.TrimSpace(string(token))))
	defer cancel()
	c, err := connect(strings.Split(addresses, ","), caFile)
	if err != nil {
		return err
	}

	key := []byte("visits/go")
	stream, err := c.watch(ctx, key)
	if err != nil {
		return err
	}
	value, err := c.increment(ctx, key)
	if err != nil {
		return err
	}
	fmt.Println("counter:", value)

	// Some responses contain only a resume token.
	var response *pb.WatchResponse
	for len(response.GetEvents()) == 0 {
		if response, err = stream.Recv(); err != nil {
			return err
		}
	}
	event := response.Events[0]
	fmt.Printf("event: %s %s %s\n", event.Type, event.Kv.Key, event.Kv.Value)
	return nil
}

func main() {
	if len(os.Args) != 4 {
		log.Fatal("usage: example ADDRESS[,ADDRESS]... CA_FILE TOKEN_FILE")
	}
	if err := run(os.Args[1], os.Args[2], os.Args[3]); err != nil {
		log.Fatal(err)
	}
}
