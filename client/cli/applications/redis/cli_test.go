package redis

import (
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCLIInvocation_PassesPasswordOnlyInEnvironment(t *testing.T) {
	for _, c := range []struct{ url, args, env string }{
		{"redis://:a%2Bb%40c@127.0.0.1:7379", "redis-cli -h 127.0.0.1 -p 7379", "HOME=/ REDISCLI_AUTH=a+b@c"},
		{"redis://[::1]:7379", "redis-cli -h ::1 -p 7379", "HOME=/"},
		{"unix:///run/shop.sock", "redis-cli -s /run/shop.sock", "HOME=/"},
	} {
		args, env, err := cliInvocation(c.url, []string{"REDISCLI_AUTH=other", "HOME=/"})
		require.NoError(t, err)
		require.Equal(t, strings.Fields(c.args), args)
		require.Equal(t, strings.Fields(c.env), env)
	}

	_, _, err := cliInvocation("redis://:hunter2%@host", nil)
	require.Error(t, err)
	require.NotContains(t, err.Error(), "hunter2")
}
