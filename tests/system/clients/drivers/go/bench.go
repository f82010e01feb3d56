package main

import (
	"context"
	"fmt"
	"io"
	"math/rand"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"

	"github.com/norikv/norikv/proto/clients/go/internal/pb"
)

// sender sends the benchmark's request for one key.
type sender func(ctx context.Context, key string) error

func (c *command) bench(ctx context.Context) (any, error) {
	connect := c.librarySender
	if c.Mode == "stubs" {
		connect = c.stubSender
	}
	send, connection, err := connect()
	if err != nil {
		return nil, err
	}
	defer connection.Close()
	if err := send(ctx, string(c.Key)+"0"); err != nil {
		return nil, err
	}

	var operations atomic.Int64
	start, errs := time.Now(), make(chan error)
	for i := 0; i < c.Callers; i++ {
		go func(key string) {
			var err error
			for err == nil && time.Since(start) < ms(c.DurationMs) {
				err = send(ctx, key)
				operations.Add(1)
			}
			errs <- err
		}(string(c.Key) + strconv.Itoa(i))
	}
	for i := 0; i < c.Callers; i++ {
		if failure := <-errs; failure != nil {
			err = failure
		}
	}
	return object{"operations": operations.Load(), "seconds": time.Since(start).Seconds()}, err
}

func (c *command) librarySender() (sender, io.Closer, error) {
	kv, err := c.open()
	value := c.value()
	return func(ctx context.Context, key string) (err error) {
		if c.Method == "get" {
			_, err = kv.Get(ctx, key)
		} else {
			_, err = kv.Put(ctx, key, value)
		}
		return err
	}, kv, err
}

// stubSender calls Invoke, which is all that a generated stub does.
func (c *command) stubSender() (sender, io.Closer, error) {
	security := grpc.WithInsecure()
	if c.CAFile != "" {
		tls, err := credentials.NewClientTLSFromFile(c.CAFile, "")
		if err != nil {
			return nil, nil, err
		}
		security = grpc.WithTransportCredentials(tls)
	}
	conn, err := grpc.Dial(c.Endpoints[0], security)
	if err != nil {
		return nil, nil, err
	}
	var md metadata.MD
	if c.Token != "" {
		md = metadata.Pairs("authorization", "Bearer "+strings.TrimSpace(c.Token))
	}
	invoke := func(ctx context.Context, method string, request, response any) error {
		ctx, cancel := context.WithTimeout(metadata.NewOutgoingContext(ctx, md), 5*time.Second)
		defer cancel()
		return conn.Invoke(ctx, method, request, response)
	}
	var now pb.GetTimeResponse
	if err := invoke(context.Background(), "/norikv.v1.Kv/GetTime", &pb.GetTimeRequest{}, &now); err != nil {
		conn.Close()
		return nil, nil, err
	}
	start, value := time.Now(), c.value()
	// Before Go 1.20, the default seed is a constant.
	rand.Seed(start.UnixNano())
	return func(ctx context.Context, key string) error {
		if c.Method == "get" {
			return invoke(ctx, "/norikv.v1.Kv/Get", &pb.GetRequest{Key: []byte(key)}, &pb.GetResponse{})
		}
		return invoke(ctx, "/norikv.v1.Kv/Put", &pb.PutRequest{
			Key:            []byte(key),
			Value:          value,
			IdempotencyKey: fmt.Sprintf("%012x%020x", time.Now().UnixMilli(), rand.Uint64()),
			RetryUntilMs:   now.TimeMs + uint64((time.Since(start) + 31*time.Second).Milliseconds()),
		}, &pb.PutResponse{})
	}, conn, nil
}
