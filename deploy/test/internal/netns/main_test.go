package netns

import (
	"context"
	"fmt"
	"io"
	"net"
	"os"
	"testing"

	"understudy.example/deploy/test/internal/isolate"
)

// errNoNamespaces explains why namespaces are unavailable. It is nil otherwise.
var errNoNamespaces error

func TestMain(m *testing.M) {
	if address := os.Getenv("ECHO"); address != "" {
		fmt.Fprintln(os.Stderr, serveEcho(address))
		os.Exit(1)
	}
	os.Exit(isolate.Main(true, func(missing error) int {
		errNoNamespaces = missing
		return m.Run()
	}))
}

// serveEcho runs an echo server on address until the process is killed.
func serveEcho(address string) error {
	ln, err := new(net.ListenConfig).Listen(context.Background(), "tcp", address)
	if err != nil {
		return err
	}
	if _, err := os.Stdout.WriteString("ready"); err != nil {
		return err
	}
	for {
		c, err := ln.Accept()
		if err != nil {
			return err
		}
		go func() {
			_, _ = io.Copy(c, c) // the client observes any error
			_ = c.Close()
		}()
	}
}
