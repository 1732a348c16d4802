package main

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"time"

	"github.com/k3s-io/kine/pkg/client"
)

// bootstrap sends the requests of a starting k3s server. The first server creates an empty key as a lock and then
// stores the cluster's keys in it, while the others wait. bootstrap prints "locked" if this server was first, followed
// by the hash of the data.
func (s server) bootstrap(ctx context.Context) error {
	const key = "/bootstrap/0123456789ab"
	ctx, cancel := context.WithTimeout(ctx, 3*timeout)
	defer cancel()
	for locked := false; ; time.Sleep(100 * time.Millisecond) {
		found, err := s.store.List(ctx, "/bootstrap", 0)
		switch {
		case err != nil:
		case len(found) == 0:
			err = s.store.Create(ctx, key, nil)
			locked = err == nil
		case len(found[0].Data) > 0:
			fmt.Printf("%x\n", sha256.Sum256(found[0].Data))
			return nil
		case locked:
			fmt.Println("locked")
			data := make([]byte, 16<<10)
			rand.Read(data)
			err = s.store.Update(ctx, key, found[0].Modified, data)
		}
		if err != nil && !exists(err) {
			return fmt.Errorf("bootstrap: %w", err)
		}
	}
}

// exists reports whether Create failed because the key exists. Kine exposes this only as error text.
func exists(err error) bool { return err != nil && err.Error() == "key exists" }

const keyPrefix = "/compat/"

// writeKey creates a key whose value is its name. Along the way it acquires a lock, breaks it and reacquires it. Every
// write is conditional, so it fails if applied twice.
func (s server) writeKey(ctx context.Context, name string) error {
	key := keyPrefix + name
	broken, err := s.lock(ctx, key)
	if err != nil {
		return err
	}
	if err := s.store.Delete(ctx, key, broken.Modified); err != nil {
		return fmt.Errorf("delete: %w", err)
	}
	if _, err := s.store.Get(ctx, key); !errors.Is(err, client.ErrNotFound) {
		return fmt.Errorf("a read of the deleted key returned the error %v", err)
	}
	held, err := s.lock(ctx, key)
	if err != nil {
		return err
	}
	if s.store.Update(ctx, key, broken.Modified, []byte("old")) == nil {
		return errors.New("an update with the revision of a broken lock succeeded")
	}
	return s.store.Update(ctx, key, held.Modified, []byte(name))
}

// lock creates an empty key and checks that a second create fails.
func (s server) lock(ctx context.Context, key string) (client.Value, error) {
	if err := s.store.Create(ctx, key, nil); err != nil {
		return client.Value{}, fmt.Errorf("create: %w", err)
	}
	if err := s.store.Create(ctx, key, nil); !exists(err) {
		return client.Value{}, fmt.Errorf("a second create returned the error %v", err)
	}
	return s.store.Get(ctx, key)
}
