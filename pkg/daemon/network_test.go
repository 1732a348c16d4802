package daemon

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/pkg/testkit/memnet"
)

func TestTCP_ListenAndDial(t *testing.T) {
	n := TCP()
	ln, err := n.Listen(t.Context(), "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	c, err := n.Dial(t.Context(), "tcp", ln.Addr().String())
	require.NoError(t, err)
	require.NoError(t, c.Close())
}

func TestTCP_ListenReportsPortInUse(t *testing.T) {
	ln, err := TCP().Listen(t.Context(), "127.0.0.1:0")
	require.NoError(t, err)
	defer ln.Close()
	_, err = TCP().Listen(t.Context(), ln.Addr().String())
	require.EqualError(t, err, "address "+ln.Addr().String()+" is in use: stop the other process or choose another with --listen")
}

func TestTCP_ListenRejectsInvalidAddress(t *testing.T) {
	_, err := TCP().Listen(t.Context(), "127.0.0.1")
	require.ErrorContains(t, err, "listen on 127.0.0.1: ")
}

func TestCheckListen(t *testing.T) {
	for _, address := range []string{"127.0.0.1:8080", "localhost:8080", "[::1]:8080", "127.9.8.7:0"} {
		require.NoError(t, CheckListen(address, false), address)
	}
	for _, address := range []string{"0.0.0.0:8080", ":8080", "[::]:8080", "192.168.1.4:8080", "example.org:8080", "localhost.example.org:8080"} {
		require.ErrorContains(t, CheckListen(address, false), "allow it with --insecure", address)
		require.NoError(t, CheckListen(address, true), address)
	}
	for address, want := range map[string]string{
		"127.0.0.1":       "not of the form host:port",
		"":                "not of the form host:port",
		"127.0.0.1:http":  "is not a number from 0 to 65535",
		"127.0.0.1:65536": "is not a number from 0 to 65535",
		"127.0.0.1:-1":    "is not a number from 0 to 65535",
		"127.0.0.1:":      "is not a number from 0 to 65535",
	} {
		require.ErrorContains(t, CheckListen(address, true), want, address)
	}
}

func TestCheckAddress(t *testing.T) {
	for _, address := range []string{"127.0.0.1:8080", "m1:1", "[::1]:65535", "example.org:8080"} {
		require.NoError(t, CheckAddress("--monitors", address), address)
	}
	for address, want := range map[string]string{
		"":                  `--monitors: "" is not of the form host:port`,
		"m1":                "not of the form host:port",
		":8080":             "not of the form host:port",
		"m1:":               "is not a number from 1 to 65535",
		"m1:0":              "is not a number from 1 to 65535",
		"m1:65536":          "is not a number from 1 to 65535",
		"m1:monitor":        "is not a number from 1 to 65535",
		"0.0.0.0:80":        "use one that other machines can reach",
		"[::]:80":           "use one that other machines can reach",
		"[fe80::1%eth0]:80": "has a zone",
	} {
		require.ErrorContains(t, CheckAddress("--monitors", address), want, address)
	}
}

func TestCheckAdvertise(t *testing.T) {
	require.NoError(t, checkAdvertise("", "127.0.0.1:8080"))
	require.NoError(t, checkAdvertise("10.0.0.1:8080", "0.0.0.0:8080"))
	for _, listen := range []string{"0.0.0.0:8080", ":8080", "[::]:8080"} {
		require.ErrorContains(t, checkAdvertise("", listen), "add --advertise HOST:8080 with an address")
	}
	require.ErrorContains(t, checkAdvertise("0.0.0.0:8080", "0.0.0.0:8080"), "--advertise: 0.0.0.0:8080 is a wildcard address")
}

func TestNetwork_CanReach(t *testing.T) {
	for _, c := range []struct {
		name    string
		serve   func(net.Conn) // nil if there is no listener
		timeout time.Duration
		want    bool
	}{
		{"any response counts", func(c net.Conn) { _, _ = c.Write([]byte("HTTP/1.1 503 Service Unavailable\r\n\r\n")) }, 0, true},
		{"no listener", nil, 0, false},
		{"connection closed", func(net.Conn) {}, 0, false},
		{"connection accepted without response", func(net.Conn) { time.Sleep(time.Minute) }, probeTimeout, false},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fakeNet := memnet.New(1)
				defer fakeNet.Close()
				if c.serve != nil {
					ln, err := fakeNet.Host("b").Listen(t.Context(), "b:80")
					require.NoError(t, err)
					defer ln.Close()
					go func() {
						if conn, err := ln.Accept(); err == nil {
							_, _ = conn.Read(make([]byte, 1000))
							c.serve(conn)
							_ = conn.Close()
						}
					}()
				}
				n := Network{DialNew: func(ctx context.Context, network, address string) (net.Conn, error) {
					return fakeNet.Host("a").Dial(ctx, network, address)
				}}
				start := time.Now()
				require.Equal(t, c.want, n.CanReach(t.Context(), "b:80"))
				require.Equal(t, c.timeout, time.Since(start))
				time.Sleep(time.Minute)
			})
		})
	}
}
