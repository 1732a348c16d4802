package admin

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"strings"

	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

// ProxyHealth is a local proxy's response to a health check.
type ProxyHealth struct {
	IsReady    bool // it can read its map
	HasClients bool // see [wire.HeaderClients]
}

// ProbeProxy returns the health of a local proxy. address is a host:port, or the absolute path of a socket.
func ProbeProxy(ctx context.Context, dial secure.Dial, address string) (ProxyHealth, error) {
	status, header, err := getFromProxy(ctx, dial, address, "/health", "") // /readyz has no headers without a password.
	return ProxyHealth{
		IsReady:    status == http.StatusOK,
		HasClients: header.Get(wire.HeaderClients) != "",
	}, err
}

// CheckProxy returns nil if the local proxy at address can read its map.
func CheckProxy(ctx context.Context, dial secure.Dial, address string) error {
	status, _, err := getFromProxy(ctx, dial, address, "/readyz", "")
	if err == nil && status != http.StatusOK {
		return fmt.Errorf("the proxy at %s cannot read its map (%d %s)", address, status, http.StatusText(status))
	}
	return err
}

// ProxyAccepts reports whether the local proxy at address accepts password. It does not depend on the cluster.
func ProxyAccepts(ctx context.Context, dial secure.Dial, address, password string) (bool, error) {
	status, _, err := getFromProxy(ctx, dial, address, "/metrics", password)
	return status == http.StatusOK || status == http.StatusNotFound, err // A relay's socket has no paths.
}

// getFromProxy sends a GET request on a new connection, and returns the status code and the header.
func getFromProxy(ctx context.Context, dial secure.Dial, address, path, password string) (int, http.Header, error) {
	network := "tcp"
	if strings.HasPrefix(address, "/") {
		network = "unix"
	}
	transport := &http.Transport{
		DialContext:       func(context.Context, string, string) (net.Conn, error) { return dial(ctx, network, address) },
		DisableKeepAlives: true,
	}

	request, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://localhost"+path, nil)
	if err != nil {
		return 0, nil, err
	}
	if password != "" {
		request.SetBasicAuth("default", password) // A bearer token would lose its outer spaces.
	}

	response, err := transport.RoundTrip(request)
	if err != nil {
		return 0, nil, fmt.Errorf("the proxy at %s did not respond: %w", address, err)
	}
	defer response.Body.Close()
	return response.StatusCode, response.Header, nil
}
