package server_test

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"net"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/readcache"
	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/transport/access"
)

// cacheForever gives the fixture a read cache that is never invalidated. A hit needs as many allocations as a real one.
func cacheForever(f *redistest.Fixture) {
	var results sync.Map
	f.Configure(func(o *redistest.Options) {
		o.Engine.Cached = func(t *kv.Txn) *kv.TxnResult {
			if !readcache.IsCacheable(t) {
				return nil
			}

			res := &kv.TxnResult{Revision: 1, Succeeded: true, Ops: make([]kv.OpResult, len(t.Then))}
			for i, op := range t.Then {
				cached, _ := results.Load(op.Key)
				if cached == nil {
					read, err := f.Map.Txn(f.T.Context(), &kv.Txn{Then: []kv.Op{op}})
					require.NoError(f.T, err)
					cached = new(read.Op(0))
					results.Store(op.Key, cached)
				}
				res.Ops[i] = *cached.(*kv.OpResult)
			}
			return res
		}
	})
}

// connectTCP returns a connection that, unlike a pipe, can accept a reply immediately.
func connectTCP(f *redistest.Fixture) net.Conn {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(f.T, err)
	defer listener.Close()
	near, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(f.T, err)
	far, err := listener.Accept()
	require.NoError(f.T, err)

	var server sync.WaitGroup
	server.Go(func() {
		f.Server.ServeConn(access.WithPeer(f.T.Context(), access.Peer{}), far, func(context.Context) error { return nil })
	})
	f.T.Cleanup(func() {
		_ = near.Close()
		server.Wait()
	})
	return near
}

func TestCachedReads_AllocateLittle(t *testing.T) {
	if build, _ := debug.ReadBuildInfo(); slices.Contains(build.Settings, debug.BuildSetting{Key: "-race", Value: "true"}) {
		t.Skip("the race detector makes pools drop their items")
	}
	f := redistest.New(t)
	cacheForever(f)
	f.Connect().Do("MSET key value other value", "HSET hash a 1 b 2", "SADD set a b")
	conn := connectTCP(f)

	for command, c := range map[string]struct {
		reply       string
		allocations float64
	}{
		"GET key":        {"$5\r\nvalue\r\n", 6},
		"MGET key other": {"*2\r\n$5\r\nvalue\r\n$5\r\nvalue\r\n", 10},
		"EXISTS key no":  {":1\r\n", 6},
		"HGET hash a":    {"$1\r\n1\r\n", 55},
		"HGETALL hash":   {"*4\r\n$1\r\na\r\n$1\r\n1\r\n$1\r\nb\r\n$1\r\n2\r\n", 71},
		"SMEMBERS set":   {"*2\r\n$1\r\na\r\n$1\r\nb\r\n", 68},
	} {
		request, reply := []byte(redistest.Encode(strings.Fields(command)...)), make([]byte, len(c.reply))
		f.Reads.Store(0)
		allocations := testing.AllocsPerRun(200, func() {
			_, _ = conn.Write(request)
			_, _ = io.ReadFull(conn, reply)
		})

		require.Equal(t, c.reply, string(reply))
		require.Zero(t, f.Reads.Load(), command)
		require.LessOrEqual(t, allocations, c.allocations, command)
	}
}

func TestExists_FetchesNoValue(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.RunWith(redistest.Blob(100_000), "SET a @ => OK")
		f.BytesRead.Store(0)
		c.Run("EXISTS a b a => 2")
		require.Less(t, f.BytesRead.Load(), int64(1000))
	})
}

// The slow clients read nothing until the others have reused every buffer and program many times.
func TestReplies_StayWithTheirClients(t *testing.T) {
	f := redistest.New(t)
	cacheForever(f)
	setup := f.Connect()

	const clients, rounds = 8, 40
	var slow, fast sync.WaitGroup
	fast.Add(clients / 2)
	for i := range clients {
		value := strings.Repeat(fmt.Sprint(i), 1+i*i*700)
		setup.RunWith(value, fmt.Sprintf("SET key%d @ => OK\nRPUSH list%[1]d @ => 1", i))
		request := fmt.Sprintf("GET key%d\r\nLINDEX list%[1]d 0\r\n", i)
		reply := strings.Repeat(fmt.Sprintf("$%d\r\n%s\r\n", len(value), value), 2)

		conn := f.Connect().Conn // Every reply to a pipe is queued.
		if i%4 < 2 {
			conn = connectTCP(f)
		}
		check := func() {
			got := make([]byte, len(reply))
			if _, err := io.ReadFull(conn, got); err != nil || !bytes.Equal(got, []byte(reply)) {
				t.Errorf("client %d got %.40q: %v", i, got, err)
			}
		}

		slow.Go(func() {
			for range rounds {
				_, _ = io.WriteString(conn, request)
				if i%2 == 0 {
					check()
				}
			}
			if i%2 == 0 {
				fast.Done()
				return
			}

			fast.Wait()
			for range rounds {
				check()
			}
		})
	}
	slow.Wait()
}
