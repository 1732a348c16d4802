package server_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
	"understudy.example/pkg/redis/resp"
)

func TestReplies_StayAligned(t *testing.T) {
	const on, off, skip = "CLIENT REPLY on\n", "CLIENT REPLY OFF\n", "CLIENT REPLY SKIP\n"
	longLine := "SET a " + strings.Repeat("v", resp.ReadBufferBytes) + "\n"
	oversized := redistest.Encode("SET", "a", strings.Repeat("v", 17<<20))

	for name, test := range map[string]struct{ input, want string }{
		"off":             {"INCR a\n" + off + "INCR a\nPING\nDBSIZE\n" + on + "INCR a", "1 OK 3 OK"},
		"errors":          {off + "NOSUCH\nGET\nINCRBY a x\nCLIENT REPLY x\n" + on, "OK OK"},
		"invalid mode":    {"CLIENT REPLY x\nCLIENT REPLY", "-ERR -ERR OK"},
		"skip":            {skip + "INCR a\nPING\nINCR a", "PONG 2 OK"},
		"skip twice":      {skip + skip + "INCR a\nINCR a", "2 OK"},
		"skip then on":    {skip + on + "INCR a", "OK 1 OK"},
		"skip while off":  {off + skip + "PING\nPING\n" + on, "OK OK"},
		"skip empty line": {skip + "\nINCR a", "1 OK"},
		"skip blocking":   {skip + "BLPOP q 1\nINCR a", "1 OK"},
		"skip long line":  {skip + longLine + "INCR a\n" + longLine, "1 -LIMIT OK"},
		"skip oversized":  {skip + oversized + "INCR a", "1 OK"},
		"skip multi":      {skip + "MULTI\nINCR a\nEXEC", "QUEUED [1] OK"},
		"around multi":    {off + "MULTI\nINCR a\nEXEC\n" + on + "INCR a", "OK 2 OK"},
		"subscriptions":   {off + "SUBSCRIBE a\nPING\nUNSUBSCRIBE\n" + on, `["subscribe" "a" 1] ["unsubscribe" "a" 0] OK OK`},
		"replconf":        {"REPLCONF ACK 1\nREPLCONF GETACK *\nREPLCONF listening-port 1", "-UNSUPPORTED OK"},
		"reset":           {"RESET", "-UNSUPPORTED OK"},

		// These close the connection before the final QUIT.
		"inside multi":           {"MULTI\n" + off + "EXEC", "OK -UNSUPPORTED"},
		"reset while off":        {off + "RESET\nPING\n" + on, ""},
		"reset while subscribed": {"SUBSCRIBE a\nRESET", `["subscribe" "a" 1] -UNSUPPORTED`},
	} {
		t.Run(name, func(t *testing.T) {
			redistest.Run(t, func(f *redistest.Fixture) {
				c := f.Connect()
				c.Send(test.input + "\nQUIT\n")

				var replies []string
				for reply := c.Read(); reply != "closed"; reply = c.Read() {
					if strings.HasPrefix(reply, "-") {
						reply, _, _ = strings.Cut(reply, " ")
					}
					replies = append(replies, reply)
				}
				require.Equal(f.T, test.want, strings.Join(replies, " "))
			})
		})
	}
}

func TestClientReply_KeepsBatchTogether(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		c := f.Connect()
		c.Do("SET a 0")
		before := f.Commits.Load()

		require.Equal(f.T, `"50"`, c.Do(strings.Repeat("CLIENT REPLY SKIP\nINCR a\n", 50)+"GET a"))
		require.Equal(f.T, before+1, f.Commits.Load())
	})
}

func TestClientReply_MutedPopIsNotPutBack(t *testing.T) {
	redistest.Run(t, func(f *redistest.Fixture) {
		f.Connect().Do("RPUSH q a b")
		f.SetLatency(time.Millisecond)
		f.Connect().SendAndClose("CLIENT REPLY OFF\nLPOP q\n")

		time.Sleep(time.Second)
		require.Equal(f.T, `["b"]`, f.Connect().Do("LRANGE q 0 -1"))
	})
}
