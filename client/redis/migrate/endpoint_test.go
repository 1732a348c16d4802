package migrate

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestParseURL_AcceptsAllSchemes(t *testing.T) {
	for url, want := range map[string]Endpoint{
		"redis://db/":            {network: "tcp", address: "db:6379"},
		"redis://[::1]:7/0":      {network: "tcp", address: "[::1]:7", hasDatabase: true},
		"rediss://me:a%2Fb@db":   {network: "tcp", address: "db:6379", usesTLS: true, user: "me", password: "a/b"},
		"unix://:pw@/run/r?db=3": {network: "unix", address: "/run/r", password: "pw", database: 3, hasDatabase: true},
	} {
		e, err := ParseURL(url)
		require.NoError(t, err, url)
		require.Equal(t, want, e, url)
	}
}

// An unescaped password must not be taken for a port or a path, which errors would print.
func TestParseURL_RejectsWithoutQuoting(t *testing.T) {
	for _, url := range []string{
		"", "db:6379", "http://db", "redis://db/-1", "redis://db?ssl=true", "unix:///a?password=b",
		"redis://me:12/3@db", "redis://me:12#3@db", "redis://me:12?3@db", "redis://:%zz@db",
		"redis://db?ssl_cert_reqs=none", "rediss://db?ssl_cert_reqs=optional", "rediss://db?ssl_cert_reqs=none&db=1",
	} {
		_, err := ParseURL(url)
		require.Equal(t, errInvalidURL, err, url)
	}
}
