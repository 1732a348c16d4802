package server_test

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/client/redis/redistest"
)

// A client closes its connection during an outage. It has given up only if it was waiting for a reply.
func TestOutage_AppliesWritesThatOweNoReply(t *testing.T) {
	for input, want := range map[string]string{
		"CLIENT REPLY OFF\r\nRPUSH log a\r\nRPUSH log b\r\n":           "2",
		"CLIENT REPLY OFF\r\nMULTI\r\nRPUSH log a\r\nEXEC\r\nQUIT\r\n": "1",
		"CLIENT REPLY OFF\r\nRPUSH log a\r\nDBSIZE\r\nRPUSH log b\r\n": "2",
		"CLIENT REPLY SKIP\r\nRPUSH log a\r\n":                         "1",
		"CLIENT REPLY OFF\r\nRPUSH log a\r\nCLIENT REPLY ON\r\n":       "0",
		"CLIENT REPLY SKIP\r\nRPUSH log a\r\nRPUSH log b\r\n":          "0",
		"RPUSH log a\r\n": "0",
	} {
		for _, outage := range []time.Duration{2 * time.Second, time.Minute} {
			redistest.Run(t, func(f *redistest.Fixture) {
				c := f.Connect()
				c.Do("PING")
				f.StartOutage(outage)
				c.SendAndClose(input)

				time.Sleep(outage + time.Second)
				require.Equal(f.T, want, f.Connect().Do("LLEN log"), "%q after %s", input, outage)
			})
		}
	}
}
