package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"
)

// writer writes a key or an object with the given name.
type writer func(ctx context.Context, name string) error

// load writes keys and objects until SIGTERM. No request may fail.
func (s server) load(ctx context.Context, name string) error {
	acked, err := os.OpenFile(s.acked, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return err
	}
	defer acked.Close()
	writeObject, err := s.api.watchedWriter(ctx, name)
	if err != nil {
		return err
	}
	running, stop := signal.NotifyContext(ctx, syscall.SIGTERM)
	defer stop()
	done := make(chan error)
	go func() { done <- repeat(running, name+"-key", s.writeKey, acked) }()
	go func() { done <- repeat(running, name+"-object", writeObject, acked) }()
	first := <-done
	stop()
	return errors.Join(first, <-done)
}

// repeat writes until running is done, completes the in-flight write, and prints the longest wait.
func repeat(running context.Context, prefix string, write writer, acked io.Writer) error {
	var longest time.Duration
	n := 0
	for ; running.Err() == nil; n++ {
		name, start := fmt.Sprintf("%s-%d", prefix, n), time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), timeout)
		err := write(ctx, name)
		cancel()
		if err != nil {
			return fmt.Errorf("write %s: %w", name, err)
		}
		longest = max(longest, time.Since(start))
		if _, err := fmt.Fprintln(acked, name); err != nil {
			return err
		}
		time.Sleep(20 * time.Millisecond)
	}
	fmt.Printf("%s: %d written, longest wait %d ms\n", prefix, n, longest.Milliseconds())
	return nil
}

// verify checks that this server sees every write acknowledged by any server.
func (s server) verify(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 3*timeout)
	defer cancel()
	acked, err := os.ReadFile(s.acked) // read before listing, because writers may still be running
	if err != nil {
		return err
	}
	keys, err := s.store.List(ctx, keyPrefix, 0)
	if err != nil {
		return err
	}
	objects, err := s.api.call(ctx, "GET", "", "")
	if err != nil {
		return err
	}
	has := map[string]bool{}
	for _, key := range keys {
		has[string(key.Data)] = true
	}
	for _, o := range objects.Items {
		has[o.Metadata.Name] = true
	}
	for name := range strings.FieldsSeq(string(acked)) {
		if !has[name] {
			return fmt.Errorf("%s was acknowledged but is missing", name)
		}
	}
	return nil
}
