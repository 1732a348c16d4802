package secure

import (
	"context"
	"net"
	"os"
	"path/filepath"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"
)

// BenchmarkHandshake measures both ends of a new connection between members.
func BenchmarkHandshake(b *testing.B) {
	file := filepath.Join(b.TempDir(), "secret")
	require.NoError(b, os.WriteFile(file, []byte(NewLine()), 0o600))
	keys, err := Open(Options{SecretFile: file, Self: monitor("m1"), Dial: new(net.Dialer).DialContext, Log: zerolog.Nop()})
	require.NoError(b, err)
	ln, err := new(net.ListenConfig).Listen(b.Context(), "tcp", "127.0.0.1:0")
	require.NoError(b, err)
	ln = keys.Listen(ln, nil, maxStrangers)
	defer ln.Close()
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			_ = conn.Close()
		}
	}()
	for b.Loop() {
		conn, err := keys.Dial(context.Background(), "tcp", ln.Addr().String())
		require.NoError(b, err)
		_ = conn.Close()
	}
}
