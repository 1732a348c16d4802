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
	service kv.Service
	in      *bufio.Reader
	out     *bufio.Writer
}

// errQuit closes the connection after a quit command.
var errQuit = errors.New("client sent quit")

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

func (m memcached) command(ctx context.Context, args []string) error {
	if len(args) == 0 {
		return m.writeLine("ERROR")
	}
	switch name, args := args[0], args[1:]; {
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
func (m memcached) respond(args []string, text string, err error) error {
	if err != nil {
		text = "SERVER_ERROR " + strings.ReplaceAll(err.Error(), "\n", " ")
	}
	if slices.Contains(args, "noreply") {
		return nil
	}
	return m.writeLine(text)
}

// get reads all keys in one transaction, so that the values are consistent.
func (m memcached) get(ctx context.Context, keys []string, withCAS bool) error {
	read := kv.Txn{}
	for _, key := range keys {
		read.Then = append(read.Then, kv.Op{Kind: kv.OpRange, Key: key})
	}
	res, err := m.service.Txn(ctx, &read)
	if err != nil {
		return m.respond(nil, "", err)
	}
	for i := range keys {
		for _, e := range res.Op(i).Entries {
			line := fmt.Sprintf("VALUE %s 0 %d", e.Key, len(e.Value))
			if withCAS {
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
func (m memcached) store(ctx context.Context, name string, args []string) error {
	if len(args) < 4 {
		return m.writeLine("ERROR")
	}
	size, err := strconv.Atoi(args[3])
	if err != nil || size < 0 || size > kv.MaxValue {
		return m.writeLine("CLIENT_ERROR bad data chunk")
	}
	value := make([]byte, size+len("\r\n"))
	if _, err := io.ReadFull(m.in, value); err != nil {
		return err
	}
	if args[1] != "0" || args[2] != "0" {
		return m.respond(args, "SERVER_ERROR flags and exptime are not supported", nil)
	}
	write := kv.Txn{Then: []kv.Op{{Kind: kv.OpPut, Key: args[0], Value: string(value[:size])}}}
	switch name {
	case "add":
		write.If = []kv.Cond{kv.Absent(args[0])}
	case "replace":
		write.If = []kv.Cond{kv.Exists(args[0])}
	case "cas":
		return m.cas(ctx, args, write)
	}
	res, err := m.service.Txn(ctx, &write)
	if err == nil && !res.Succeeded {
		return m.respond(args, "NOT_STORED", nil)
	}
	return m.respond(args, "STORED", err)
}

// cas performs a compare-and-swap against the revision from "gets". On failure, it reports whether the key exists.
func (m memcached) cas(ctx context.Context, args []string, write kv.Txn) error {
	if len(args) < 5 {
		return m.writeLine("ERROR")
	}
	casRevision, err := kv.ParseRevision(args[4])
	if err != nil {
		return m.writeLine("CLIENT_ERROR bad unique")
	}
	write.If = []kv.Cond{{Key: args[0], Target: kv.TargetMod, Numbers: []uint64{uint64(casRevision)}}}
	write.Else = []kv.Op{{Kind: kv.OpRange, Key: args[0]}}
	res, err := m.service.Txn(ctx, &write)
	switch {
	case err != nil || res.Succeeded:
		return m.respond(args, "STORED", err)
	case len(res.Op(0).Entries) == 0:
		return m.respond(args, "NOT_FOUND", nil)
	}
	return m.respond(args, "EXISTS", nil)
}

func (m memcached) delete(ctx context.Context, args []string) error {
	res, err := m.service.Txn(ctx, &kv.Txn{Then: []kv.Op{{Kind: kv.OpDelete, Key: args[0]}}})
	if err == nil && res.Op(0).Count == 0 {
		return m.respond(args, "NOT_FOUND", nil)
	}
	return m.respond(args, "DELETED", err)
}

// TestMemcached sends requests to the front end, line by line.
func TestMemcached(t *testing.T) {
	data := fakemap.New("app1")
	server, client := net.Pipe()
	errC := make(chan error)
	go func() {
		errC <- memcached{data, bufio.NewReader(server), bufio.NewWriter(server)}.serve(t.Context())
	}()
	in := bufio.NewReader(client)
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
		{"set a 7 0 1\r\nx", "SERVER_ERROR flags and exptime are not supported"},
		{"set a 0 0 -1", "CLIENT_ERROR bad data chunk"},
		{"flush_all", "ERROR"},
	} {
		_, err := io.WriteString(client, step[0]+"\r\n")
		require.NoError(t, err)
		response := make([]byte, len(step[1])+2)
		_, err = io.ReadFull(in, response)
		require.NoError(t, err)
		require.Equal(t, step[1]+"\r\n", string(response), step[0])
	}
	data.Fail = func(*kv.Txn) error { return problem.Errorf(problem.NoPrimary, "no primary") }
	_, err := io.WriteString(client, "set a 0 0 1\r\nx\r\nquit\r\n")
	require.NoError(t, err)
	line, err := in.ReadString('\n')
	require.NoError(t, err)
	require.Contains(t, line, "SERVER_ERROR ")
	require.ErrorIs(t, <-errC, errQuit)
}
