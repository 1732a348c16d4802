package redis

import (
	"io"
	"net"
	"sync"
	"testing"

	redigo "github.com/gomodule/redigo/redis"
	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/migrate"
	"understudy.example/pkg/redis/resp"
)

func TestCopy_NeedsDecisionOnKeysThatOnlyTargetHas(t *testing.T) {
	t.Parallel()
	source := newRedis(t)
	proxy, _ := newEmptyProxy(t)
	source.run("SET cart 2\nSET ended 1 PX 1")
	file := source.save()

	for _, from := range []string{source.url(), file} {
		proxy.run("MSET cart 1 ended 1\nSELECT 3\nRPUSH finished job")
		state := func() string { return proxy.run("MGET cart ended\nSELECT 3\nLLEN finished") }

		output := runRedis(t, 4, "copy", "--replace", from, proxy.url())
		require.Contains(t, output, `(2 in all), such as "ended" in database 0, "finished" in database 3: pass --flush`)
		require.Equal(t, "1\n1\nOK\n1", state())
		runRedis(t, 2, "copy", "--flush", "--merge", from, proxy.url())

		require.Contains(t, runRedis(t, 0, "copy", "--merge", from, proxy.url()), `"finished" in database 3`)
		require.Equal(t, "2\n1\nOK\n1", state())
		runRedis(t, 0, "copy", "--flush", from, proxy.url())
		require.Equal(t, "2\n\nOK\n0", state())
	}
}

func TestCopy_FlushesOnlyWhatItCopies(t *testing.T) {
	t.Parallel()
	target := newRedis(t)
	proxy, _ := newEmptyProxy(t)
	proxy.run("SET a 1")
	target.run("SET old 1\nSELECT 1\nSET old 1\nSELECT 19\nSET old 1")

	runRedis(t, 0, "copy", "--flush", proxy.url()+"/0", target.url()+"/1")
	require.Equal(t, "old\nOK\na\nOK\nold", target.run("KEYS *\nSELECT 1\nKEYS *\nSELECT 19\nKEYS *"))
	runRedis(t, 0, "copy", "--flush", proxy.url(), target.url())
	require.Equal(t, "a\nOK\n0\nOK\n0", target.run("KEYS *\nSELECT 1\nDBSIZE\nSELECT 19\nDBSIZE"))
}

func TestCopy_DoesNotDropHiddenNotifications(t *testing.T) {
	t.Parallel()
	requireProgram(t, "redis-cli")
	source := cli{t: t, address: startRedis(t, "--notify-keyspace-events", "Ex", "--rename-command", "CONFIG", "")}
	proxy, _ := newEmptyProxy(t)
	source.run("SET a 1")

	result := copyInProcess(t, source.url(), proxy.url(), func(string) {})
	require.Equal(t, map[migrate.Code]int{migrate.SettingUnknown: 1}, counts(result.Warnings))
	proxy.run("DEL a")

	for _, command := range []string{"PSUBSCRIBE __keyevent@*", "SUBSCRIBE __keyevent@0__:expired"} {
		listener, err := net.Dial("tcp", source.address)
		require.NoError(t, err)
		t.Cleanup(func() { _ = listener.Close() })
		_, err = io.WriteString(listener, command+"\r\n")
		require.NoError(t, err)
		_, err = listener.Read(make([]byte, 1))
		require.NoError(t, err)

		require.Contains(t, runRedis(t, 4, "copy", source.url(), proxy.url()), "first run CONFIG SET notify-keyspace-events")
		require.Equal(t, "0", proxy.run("DBSIZE"))
	}

	proxy.run("CONFIG SET notify-keyspace-events Ex")
	require.NotContains(t, runRedis(t, 0, "copy", source.url(), proxy.url()), "warning")
}

// rewriteCommands returns the URL of a relay to server, which replaces each command with the result of rewrite.
func rewriteCommands(t *testing.T, server cli, rewrite func(args []string) []string) string {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	var relays sync.WaitGroup
	t.Cleanup(func() {
		_ = listener.Close()
		relays.Wait()
	})

	relay := func(client net.Conn) {
		defer client.Close()
		upstream, err := net.Dial("tcp", server.address)
		if err != nil {
			return
		}
		defer upstream.Close()
		relays.Go(func() { _, _ = io.Copy(client, upstream) })

		// A command has the form of a reply, so a client's connection can decode it.
		for commands := redigo.NewConn(client, 0, 0); ; {
			args, err := redigo.Strings(commands.Receive())
			if err != nil {
				return
			}
			_, _ = upstream.Write(resp.AppendReply(nil, resp.StringReplies(rewrite(args)), false))
		}
	}
	relays.Go(func() {
		for client, err := listener.Accept(); err == nil; client, err = listener.Accept() {
			relays.Go(func() { relay(client) })
		}
	})
	return "redis://" + listener.Addr().String()
}

// Kvrocks counts its keys only on request, and by default accepts any SELECT but has one database.
func TestMigrate_DoesNotTrustCounts(t *testing.T) {
	t.Parallel()
	source, target := newRedis(t), newRedis(t)
	source.run("MSET a 1 b 1\nSELECT 15\nSET c 1")

	for want, ignoresSelect := range map[string]bool{"3": false, "2": true} {
		url := rewriteCommands(t, source, func(args []string) []string {
			switch {
			case args[0] == "INFO":
				return []string{"INFO", "server"}
			case args[0] == "DBSIZE":
				return []string{"EXISTS", "nothing"}
			case args[0] == "SELECT" && ignoresSelect:
				return []string{"SELECT", "0"}
			}
			return args
		})

		require.Contains(t, runRedis(t, 0, "check", url), "keys: "+want+",")
		target.run("SELECT 3\nSET a stale")
		require.Contains(t, runRedis(t, 0, "copy", "--flush", url, target.url()), "verified: "+want+"\n")
		require.Equal(t, "0", target.run("DBSIZE", "-n", "3"))
		require.Contains(t, runRedis(t, 4, "copy", target.url(), url), "not empty")
	}
}
