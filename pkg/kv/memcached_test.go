package kv_test

import (
	"bufio"
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/testkit/fakemap"
)

// memcached serves a map over memcached's text protocol: get, gets, set, add, replace,
// cas, delete, version and quit. It is an example of a front end for another protocol.
// It only translates: the reroute client behind [kv.Service] finds the primary, waits
// and retries.
type memcached struct {
	data kv.Service
	in   *bufio.Reader
	out  *bufio.Writer
}

// errQuit closes the connection after a quit command.
var errQuit = errors.New("the client has said quit")

// serve handles requests until the connection is closed.
func (m memcached) serve(ctx context.Context) error {
	for {
		line, err := m.in.ReadString('\n')
		if err != nil {
			return err
		}
		if err := m.command(ctx, strings.Fields(line)); err != nil {
			return err
		}
		if m.in.Buffered() == 0 {
			if err := m.out.Flush(); err != nil {
				return err
			}
		}
	}
}

func (m memcached) command(ctx context.Context, words []string) error {
	if len(words) == 0 {
		return m.writeLine("ERROR")
	}
	switch name, args := words[0], words[1:]; {
	case (name == "get" || name == "gets") && len(args) > 0:
		return m.get(ctx, args, name == "gets")
	case name == "set" || name == "add" || name == "replace" || name == "cas":
		return m.store(ctx, name, args)
	case name == "delete" && len(args) > 0:
		return m.delete(ctx, args)
	case name == "version":
		return m.writeLine("VERSION understudy")
	case name == "quit":
		return cmp.Or(m.out.Flush(), errQuit)
	}
	return m.writeLine("ERROR")
}

func (m memcached) writeLine(text string) error {
	_, err := m.out.WriteString(text + "\r\n")
	return err
}

// respond sends the result of a write, unless the request has noreply.
func (m memcached) respond(words []string, text string, err error) error {
	if err != nil {
		text = "SERVER_ERROR " + strings.ReplaceAll(err.Error(), "\n", " ")
	}
	if slices.Contains(words, "noreply") {
		return nil
	}
	return m.writeLine(text)
}

// get reads all keys in one transaction, so that the values are consistent.
func (m memcached) get(ctx context.Context, keys []string, unique bool) error {
	read := kv.Txn{}
	for _, key := range keys {
		read.Then = append(read.Then, kv.Op{Kind: kv.OpRange, Key: key})
	}
	res, err := m.data.Txn(ctx, &read)
	if err != nil {
		return m.respond(nil, "", err)
	}
	for i := range keys {
		for _, e := range res.Op(i).Entries {
			line := fmt.Sprintf("VALUE %s 0 %d", e.Key, len(e.Value))
			if unique {
				line += " " + e.Mod.String()
			}
			if err := m.writeLine(line + "\r\n" + e.Value); err != nil {
				return err
			}
		}
	}
	return m.writeLine("END")
}

// store executes "set KEY FLAGS EXPTIME BYTES [UNIQUE] [noreply]" and the similar
// commands.
func (m memcached) store(ctx context.Context, name string, words []string) error {
	if len(words) < 4 {
		return m.writeLine("ERROR")
	}
	size, err := strconv.Atoi(words[3])
	if err != nil || size < 0 || size > kv.MaxValue {
		return m.writeLine("CLIENT_ERROR bad data chunk")
	}
	value := make([]byte, size+len("\r\n"))
	if _, err := io.ReadFull(m.in, value); err != nil {
		return err
	}
	if words[1] != "0" || words[2] != "0" {
		return m.respond(words, "SERVER_ERROR flags and expiry are not kept: send 0", nil)
	}
	write := kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: words[0], Value: string(value[:size])}}}
	switch name {
	case "add":
		write.If = []kv.Cond{kv.Absent(words[0])}
	case "replace":
		write.If = []kv.Cond{kv.Exists(words[0])}
	case "cas":
		return m.swap(ctx, words, write)
	}
	res, err := m.data.Txn(ctx, &write)
	if err == nil && !res.Succeeded {
		return m.respond(words, "NOT_STORED", nil)
	}
	return m.respond(words, "STORED", err)
}

// swap performs a compare-and-swap against the revision from "gets". On failure, it reports whether the key exists.
func (m memcached) swap(ctx context.Context, words []string, write kv.Txn) error {
	if len(words) < 5 {
		return m.writeLine("ERROR")
	}
	seen, err := kv.ParseRevision(words[4])
	if err != nil {
		return m.writeLine("CLIENT_ERROR bad unique")
	}
	write.If = []kv.Cond{{Key: words[0], Target: kv.TargetMod, Numbers: []uint64{uint64(seen)}}}
	write.Else = []kv.Op{{Kind: kv.OpRange, Key: words[0]}}
	res, err := m.data.Txn(ctx, &write)
	switch {
	case err != nil || res.Succeeded:
		return m.respond(words, "STORED", err)
	case len(res.Op(0).Entries) == 0:
		return m.respond(words, "NOT_FOUND", nil)
	}
	return m.respond(words, "EXISTS", nil)
}

func (m memcached) delete(ctx context.Context, words []string) error {
	res, err := m.data.Txn(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: words[0]}}})
	if err == nil && res.Op(0).Count == 0 {
		return m.respond(words, "NOT_FOUND", nil)
	}
	return m.respond(words, "DELETED", err)
}

// TestMemcached sends requests to the front end, line by line.
func TestMemcached(t *testing.T) {
	data := fakemap.New("app1")
	there, here := net.Pipe()
	ended := make(chan error)
	go func() {
		ended <- memcached{data, bufio.NewReader(there), bufio.NewWriter(there)}.serve(t.Context())
	}()
	in := bufio.NewReader(here)
	for _, step := range [][2]string{
		{"get a", "END"},
		{"set a 0 0 2\r\nhi", "STORED"},
		{"get a b", "VALUE a 0 2\r\nhi\r\nEND"},
		{"gets a", "VALUE a 0 2 2\r\nhi\r\nEND"},
		{"add a 0 0 1\r\nx", "NOT_STORED"},
		{"replace b 0 0 1\r\nx", "NOT_STORED"},
		{"add b 0 0 4\r\n\r\n\r\n", "STORED"},
		{"cas a 0 0 3 1\r\nnew", "EXISTS"},
		{"cas c 0 0 3 1\r\nnew", "NOT_FOUND"},
		{"cas a 0 0 3 2\r\nnew", "STORED"},
		{"set a 0 0 5 noreply\r\nquiet\r\nget a b", "VALUE a 0 5\r\nquiet\r\nVALUE b 0 4\r\n\r\n\r\n\r\nEND"},
		{"delete b", "DELETED"},
		{"delete b", "NOT_FOUND"},
		{"set a 7 0 1\r\nx", "SERVER_ERROR flags and expiry are not kept: send 0"},
		{"set a 0 0 -1", "CLIENT_ERROR bad data chunk"},
		{"flush_all", "ERROR"},
	} {
		_, err := io.WriteString(here, step[0]+"\r\n")
		require.NoError(t, err)
		response := make([]byte, len(step[1])+2)
		_, err = io.ReadFull(in, response)
		require.NoError(t, err)
		require.Equal(t, step[1]+"\r\n", string(response), step[0])
	}
	data.Fail = func(*kv.Txn) error { return problem.Errorf(problem.NoPrimary, "there is no primary now") }
	_, err := io.WriteString(here, "set a 0 0 1\r\nx\r\nquit\r\n")
	require.NoError(t, err)
	line, err := in.ReadString('\n')
	require.NoError(t, err)
	require.Contains(t, line, "SERVER_ERROR ")
	require.ErrorIs(t, <-ended, errQuit)
}
