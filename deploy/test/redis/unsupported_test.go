package redis

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// phpredis mistakes ERR for a missing key, so a command of Redis 7.2 that is missing here must get another code. The
// exceptions are the commands that clients probe while they connect. A later command gets the ERR of Redis 7.2.
func TestUnsupported_CoversRedisCommands(t *testing.T) {
	requireReferenceRedis(t)
	servers := startServersOf(t, startPair(t))
	probes := []string{"asking", "cluster", "config", "readonly", "readwrite"}
	supported := []string{"config", "config|get", "config|resetstat", "config|set"}

	names := sendAlone(t, servers.redis, "COMMAND", "LIST").elements
	require.NotEmpty(t, names)
	for _, name := range names {
		args := strings.Split(name.data, "|") // a command and its subcommand
		r := sendAlone(t, servers.proxy, args...)

		switch {
		case isLaterCommand(t, servers.redis, args[0]),
			slices.Contains(probes, args[0]) && !slices.Contains(supported, name.data):
			require.Regexp(t, "^-ERR unknown command", r.String(), name.data)
		case r.kind == '-' && !strings.HasPrefix(r.text, "UNSUPPORTED "): // It is supported, but probably lacks arguments.
			require.Equal(t, sendAlone(t, servers.redis, args...).String(), r.String(), name.data)
		}
	}
}

// isLaterCommand reports whether Redis has added a command after 7.2.
func isLaterCommand(t *testing.T, address, name string) bool {
	docs := sendAlone(t, address, "COMMAND", "DOCS", name).elements[1].elements
	i := slices.IndexFunc(docs, func(r reply) bool { return r.data == "since" })
	isModule := slices.ContainsFunc(docs, func(r reply) bool { return r.data == "module" })
	return isModule || docs[i+1].data >= "7.4"
}

// sendAlone sends a command on a new connection, and returns the reply.
func sendAlone(t *testing.T, address string, args ...string) reply {
	c := dial(t, address)
	defer c.Close()

	require.NoError(t, c.send(encodeArray(args...)))
	r, err := c.read()
	require.NoError(t, err, "%q", args)
	return r
}
