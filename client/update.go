package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"

	"understudy.example/client/backup"
	"understudy.example/client/internal/keyfile"
	"understudy.example/client/internal/show"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/understudy"
)

// This file has -update. The formats of its file are in package keyfile.

func checkUpdate(args *arguments) error {
	if args.file == "" {
		return errors.New("-update requires a file of key=value lines: use -update -file FILE")
	}
	return nil
}

// update sets the keys of a file in one transaction, and then prints the map. It reads the whole file before it sends
// anything.
func (r runner) update(ctx context.Context) error {
	u, err := readUpdate(r.args.file, r.Stdin)
	if err != nil {
		return fmt.Errorf("%w (nothing was sent)", err)
	}
	for _, note := range u.Notes {
		r.notify(note)
	}
	return r.withMap(ctx, func(c *understudy.Client) error {
		res, err := c.Txn(ctx, u.Txn, r.idempotencyKey())
		if err != nil {
			return r.withRetryHint(err)
		}
		state, err := c.State(ctx, understudy.Session(res.Revision))
		if err != nil {
			return fmt.Errorf("the keys were set, but the map could not be read afterwards: %w", err)
		}
		return show.JSON(r.Stdout, stateForJSON(state))
	})
}

// stateForJSON returns the keys and values of a map in the form that -get-state prints.
func stateForJSON(state map[string]string) map[string]any {
	out := make(map[string]any, len(state))
	for key, value := range state {
		out[kv.KeyText(key)] = show.Value(value)
	}
	return out
}

// readUpdate reads the file of -update. If the name is "-", it reads the reader from.
func readUpdate(name string, from io.Reader) (u keyfile.Update, err error) {
	if name == "-" {
		name = "standard input"
	} else {
		f, err := os.Open(name)
		if err != nil {
			return u, err // The error already names the file.
		}
		defer f.Close()
		if info, err := f.Stat(); err == nil && info.IsDir() {
			return u, fmt.Errorf("%s is a directory: specify a file of key=value lines or JSON", name)
		}
		from = f
	}
	data, err := io.ReadAll(io.LimitReader(from, keyfile.MaxBytes+1))
	if err == nil {
		err = backup.RejectEtcdSnapshot(data)
	}
	if err == nil {
		u, err = keyfile.Parse(name, data)
	}
	if err != nil {
		return u, fmt.Errorf("%s: %w", name, err)
	}
	return u, nil
}
