package server_test

import (
	"bufio"
	"context"
	"fmt"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/client/redis/server"
	"understudy.example/pkg/testkit/testenv"
)

// clientIDs returns the IDs that a CLIENT LIST command reports, separated by spaces.
func clientIDs(c *redistest.Client, command string) string {
	var ids []string
	for field := range strings.FieldsSeq(strings.Trim(c.Do(command), `"`)) {
		if id, ok := strings.CutPrefix(field, "id="); ok {
			ids = append(ids, id)
		}
	}
	return strings.Join(ids, " ")
}

func TestClientList_DescribesEachState(t *testing.T) {
	tests := []struct {
		name     string
		commands []string
		want     string
	}{
		{
			"named",
			[]string{"CLIENT SETNAME worker", "CLIENT SETINFO lib-name rq", "CLIENT SETINFO lib-ver 2", "SELECT 2"},
			"name=worker flags=N db=2 multi=-1 cmd=select redir=-1 lib-name=rq lib-ver=2",
		},
		{"subscribed", []string{"SUBSCRIBE a", "SUBSCRIBE b", "PSUBSCRIBE c*"}, "flags=P sub=2 psub=1 ssub=0"},
		{"in a transaction", []string{"MULTI", "INCR a", "INCR b"}, "flags=x multi=2"},
		{"tracking", []string{"HELLO 3", "CLIENT TRACKING ON"}, "flags=t redir=0 resp=3"},
		{"redirecting", []string{"CLIENT TRACKING ON REDIRECT 1"}, "flags=t redir=1"},
		{"monitoring", []string{"MONITOR"}, "flags=O cmd=monitor"},
	}
	for _, tt := range tests {
		t.Run(tt.name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				observer := f.Connect()
				observer.Do("PING")
				f.Connect().Do(tt.commands...)
				time.Sleep(2 * time.Second)

				require.Subset(f.T, strings.Fields(observer.Do("CLIENT LIST ID 2")), strings.Fields(tt.want+" age=2 idle=2"))
			})
		})
	}
}

func TestClientInfo_HasFieldsThatLibrariesRequire(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		require.Regexp(f.T, `^"id=1 addr=pipe laddr=pipe name= age=0 idle=0 flags=N db=0 sub=0 psub=0 ssub=0 multi=-1 qbuf=0 `+
			`qbuf-free=16384 argv-mem=\d+ multi-mem=0 obl=0 oll=0 omem=0 tot-mem=\d+ cmd=client user=default redir=-1 resp=2 `+
			"lib-name= lib-ver=\n\"$", f.Connect().Do("CLIENT INFO"))
	})
}

func TestClientList_Filters(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().DoAsync("BLPOP jobs 0")
		synctest.Wait()
		subscriber := f.Connect()
		subscriber.Do("SUBSCRIBE news")
		synctest.Wait() // A connection updates its line after its reply.
		c := f.Connect()

		require.Equal(f.T, "1 2 3", clientIDs(c, "CLIENT LIST"))
		require.Equal(f.T, "2", clientIDs(c, "CLIENT LIST TYPE pubsub"))
		require.Equal(f.T, "1 3", clientIDs(c, "CLIENT LIST ID 1 3 9"))
		require.Contains(f.T, c.Do("CLIENT LIST ID 1"), " flags=b ")

		require.NoError(f.T, subscriber.Conn.Close())
		synctest.Wait()
		c.Run(`
			CLIENT LIST ID 2 => ""
			CLIENT LIST TYPE replica => ""
			CLIENT LIST TYPE bogus => -ERR Unknown client type 'bogus'
			CLIENT LIST ID x => -ERR Invalid client ID
			CLIENT LIST bogus => -ERR syntax error`)

		require.Equal(f.T, "OK", c.Call("CLIENT", "SETINFO", "lib-name", strings.Repeat("x", server.MaxClientName)))
		require.Contains(f.T, c.Call("CLIENT", "SETINFO", "lib-name", strings.Repeat("x", server.MaxClientName+1)), "-LIMIT")
	})
}

func TestClientKill_ClosesSelectedClients(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		popped := f.Connect().DoAsync("BLPOP jobs 0")
		synctest.Wait()
		subscriber, idle := f.Connect(), f.Connect()
		subscriber.Do("SUBSCRIBE news")
		idle.Do("PING")

		c := f.Connect()
		c.Run(`
			CLIENT KILL ID 0 => -ERR client-id should be greater than 0
			CLIENT KILL ID 1 TYPE => -ERR syntax error
			CLIENT KILL ID 1 SKIPME maybe => -ERR syntax error
			CLIENT KILL USER bob => -ERR No such user 'bob'
			CLIENT KILL 10.0.0.1:1 => -ERR No such client
			CLIENT KILL ID 1 TYPE pubsub => 0
			CLIENT KILL LADDR 10.0.0.1:1 => 0
			CLIENT KILL ID 1 => 1
			RPUSH jobs one => 1
			CLIENT KILL TYPE pubsub USER default => 1
			CLIENT KILL ADDR pipe => 1`)
		require.Equal(f.T, "4", clientIDs(c, "CLIENT LIST"))
		require.Equal(f.T, []string{"closed", "closed", "closed"}, []string{<-popped, subscriber.Read(), idle.Read()})

		synctest.Wait()
		require.Equal(f.T, "1", c.Do("LLEN jobs"), "the killed worker must not take the job")
		require.Equal(f.T, "OK", c.Do("CLIENT KILL pipe"))
		require.Equal(f.T, "closed", c.Read())
	})
}

func TestClientAddress_OnUnixSocketHasID(t *testing.T) {
	path := filepath.Join(testenv.SocketDir(t), "s")
	listener, err := net.Listen("unix", path)
	require.NoError(t, err)
	defer listener.Close()

	near, err := net.Dial("unix", path)
	require.NoError(t, err)
	defer near.Close()
	far, err := listener.Accept()
	require.NoError(t, err)
	go redistest.New(t).Server.ServeConn(t.Context(), far, func(context.Context) error { return nil })

	_, err = fmt.Fprint(near, "CLIENT INFO\r\n")
	require.NoError(t, err)
	lines := bufio.NewScanner(near)
	lines.Scan() // the reply's length
	require.True(t, lines.Scan())
	require.Subset(t, strings.Fields(lines.Text()), []string{"addr=" + path + ":1", "laddr=" + path + ":0", "flags=U"})
}
