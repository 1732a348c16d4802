package admin

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"
)

// CheckProxy returns nil if the local proxy can read its map. address is a host:port, or the absolute path of a socket.
func CheckProxy(ctx context.Context, dial func(context.Context, string, string) (net.Conn, error), address string) error {
	network := "tcp"
	if strings.HasPrefix(address, "/") {
		network = "unix"
	}
	transport := &http.Transport{
		DialContext:       func(context.Context, string, string) (net.Conn, error) { return dial(ctx, network, address) },
		DisableKeepAlives: true,
	}

	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost/readyz", nil)
	if err != nil {
		return err
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return fmt.Errorf("the proxy at %s did not respond: %w", address, err)
	}
	defer response.Body.Close()

	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("the proxy at %s cannot read its map (%s)", address, response.Status)
	}
	return nil
}
