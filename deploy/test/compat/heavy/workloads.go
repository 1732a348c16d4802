package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"

	clientv3 "go.etcd.io/etcd/client/v3"
)

// workload is one application's traffic. run is given a client of s, and returns an error if any request fails or
// returns incorrect data.
type workload struct {
	name string
	run  func(ctx context.Context, s server, c *clientv3.Client) error
}

func workloads() []workload {
	return []workload{
		{"300 goroutines write and read 200 KB", writeAndRead(1, 300, 200_000)},
		{"16 goroutines write and read 1 MB", writeAndRead(1, 16, 1_000_000)},
		{"5,000 goroutines share a connection", writeAndRead(1, 5000, 100)},
		{"3,000 goroutines share 10 connections", writeAndRead(10, 3000, 100)},
		{"8 goroutines list 20,000 keys", list("many/", 20_000, 100, 8)},
		{"a list of 100 MB", list("large/", 100, 1_000_000, 1)},
		{"3,000 watches", watch(3000)},
		{"1,000 clients log in concurrently", logIn(1000)},
	}
}

type runFunc = func(context.Context, server, *clientv3.Client) error

// concurrently calls f in n goroutines. If any call fails, it returns the first error and the number of failures.
func concurrently(n int, f func(i int) error) error {
	errs := make(chan error, n)
	var wg sync.WaitGroup
	for i := range n {
		wg.Go(func() {
			if err := f(i); err != nil {
				errs <- err
			}
		})
	}
	wg.Wait()
	if failed := len(errs); failed > 0 {
		return fmt.Errorf("%d of %d failed, the first with: %w", failed, n, <-errs)
	}
	return nil
}

// checkRange returns an error unless a read returns count keys that all contain value.
func checkRange(ctx context.Context, c *clientv3.Client, key string, count int, value string) error {
	res, err := c.Get(ctx, key, clientv3.WithPrefix())
	if err != nil {
		return fmt.Errorf("read: %w", err)
	}
	if len(res.Kvs) != count {
		return fmt.Errorf("read %s: got %d keys, want %d", key, len(res.Kvs), count)
	}
	for _, kv := range res.Kvs {
		if string(kv.Value) != value {
			return fmt.Errorf("read %s: wrong value", kv.Key)
		}
	}
	return nil
}

// writeAndRead writes a value of size bytes from each goroutine, and then reads one from each.
func writeAndRead(connections, goroutines, size int) runFunc {
	return func(ctx context.Context, s server, first *clientv3.Client) error {
		clients := []*clientv3.Client{first}
		for len(clients) < connections {
			c, err := s.connect(ctx)
			if err != nil {
				return err
			}
			clients = append(clients, c)
		}
		value := strings.Repeat(s.name[:1], size) // differs from the previous run's value
		key := func(i int) string { return fmt.Sprintf("values/%d/%d/%d", goroutines, size, i%4) }
		err := concurrently(goroutines, func(i int) error {
			_, err := clients[i%connections].Put(ctx, key(i), value)
			return err
		})
		if err != nil {
			return fmt.Errorf("write: %w", err)
		}
		return concurrently(goroutines, func(i int) error { return checkRange(ctx, clients[i%connections], key(i), 1, value) })
	}
}

// list reads all keys below prefix in one request from each goroutine. It first writes the keys, unless they exist.
func list(prefix string, keys, size, goroutines int) runFunc {
	return func(ctx context.Context, _ server, c *clientv3.Client) error {
		existing, err := c.Get(ctx, prefix, clientv3.WithPrefix(), clientv3.WithCountOnly())
		if err != nil {
			return fmt.Errorf("count: %w", err)
		}
		value, batch := strings.Repeat("v", size), min(100, 1_000_000/size)
		for next := int(existing.Count); next < keys; {
			var puts []clientv3.Op
			for ; next < keys && len(puts) < batch; next++ {
				puts = append(puts, clientv3.OpPut(fmt.Sprint(prefix, next), value))
			}
			if _, err := c.Txn(ctx).Then(puts...).Commit(); err != nil {
				return fmt.Errorf("write: %w", err)
			}
		}
		return concurrently(goroutines, func(int) error { return checkRange(ctx, c, prefix, keys, value) })
	}
}

// watch opens n watches on one key, writes the key, and expects the event on each.
func watch(n int) runFunc {
	return func(ctx context.Context, _ server, c *clientv3.Client) error {
		watches := make([]clientv3.WatchChan, n)
		for i := range watches {
			watches[i] = c.Watch(ctx, "watched", clientv3.WithCreatedNotify())
			if res := <-watches[i]; res.Err() != nil || !res.Created {
				return errors.Join(fmt.Errorf("watch %d was not created", i+1), res.Err())
			}
		}
		put, err := c.Put(ctx, "watched", "v")
		if err != nil {
			return fmt.Errorf("write: %w", err)
		}
		return concurrently(n, func(i int) error {
			if res := <-watches[i]; len(res.Events) != 1 || res.Events[0].Kv.ModRevision != put.Header.Revision {
				return errors.Join(errors.New("the event is missing"), res.Err())
			}
			return nil
		})
	}
}

// logIn starts n clients that log in, write a key and stay connected. The client never retries a write that was sent,
// so a dropped connection is not hidden.
func logIn(n int) runFunc {
	return func(ctx context.Context, s server, _ *clientv3.Client) error {
		return concurrently(n, func(i int) error {
			c, err := s.connect(ctx)
			if err != nil {
				return err
			}
			_, err = c.Put(ctx, fmt.Sprint("clients/", i), "v")
			return err
		})
	}
}
