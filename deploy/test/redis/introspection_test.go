package redis

import (
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

// laterFlags has the flags that Redis 8.8 gives a command, but 7.2 does not.
var laterFlags = map[string]string{
	"subscribe": "denyoom", "psubscribe": "denyoom", "ssubscribe": "denyoom", "wait": "blocking",
}

// COMMAND must describe exactly what the proxy executes, with the arity, flags and key positions that Redis reports.
func TestCommand_AgreesWithRedis(t *testing.T) {
	requireReferenceRedis(t)
	servers := startServersOf(t, startPair(t))

	for _, version := range []string{"2", "3"} {
		describe := func(address string) map[string]reply {
			c := dial(t, address)
			defer c.Close()
			require.NoError(t, c.send(encodeArray("HELLO", version)+encodeArray("COMMAND")))
			replies, err := c.readAll(2)
			require.NoError(t, err)
			return descriptionsByName(replies[1])
		}

		redis, ours := describe(servers.redis), describe(servers.proxy)
		for name, got := range ours {
			want := redis[name].elements
			require.Len(t, got.elements, len(want), name)

			flags := &want[2].elements
			*flags = slices.DeleteFunc(*flags, func(flag reply) bool { return flag.text == laterFlags[name] })
			for i := range 6 {
				require.Equal(t, want[i].String(), got.elements[i].String(), "element %d of %s in RESP%s", i, name, version)
			}
		}

		for name := range redis {
			r := sendAlone(t, servers.proxy, strings.Split(name, "|")...)
			_, isDescribed := ours[name]
			isDescribed = isDescribed && name != "sync" // Alone it asks for replication. TestRDB* use it to fetch a file.
			require.Equal(t, isDescribed, !strings.Contains(r.text, "Understudy"), "%s: %v", name, r)
		}
		require.Len(t, sendAlone(t, servers.proxy, "COMMAND", "LIST").elements, len(ours))
	}
}

// descriptionsByName returns the commands and subcommands in a reply to COMMAND.
func descriptionsByName(r reply) map[string]reply {
	byName := map[string]reply{}
	for _, command := range r.elements {
		for _, described := range append(command.elements[9].elements, command) {
			byName[described.elements[0].data] = described
		}
	}
	return byName
}
