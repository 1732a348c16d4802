package proxy

import (
	"context"
	"errors"
	"net"
	"net/http"
	"sync"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/problem"
	"understudy.example/pkg/transport/access"
	"understudy.example/pkg/transport/clusterclient"
	"understudy.example/pkg/transport/httpx"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/wire"
)

const (
	// loginCheckTimeout keeps a health check within the default timeout of a Kubernetes probe, even if a node is gone.
	loginCheckTimeout = 500 * time.Millisecond
	// loginCheckTTL limits how often health checks, which need no password, can cause handshakes.
	loginCheckTTL = 2 * time.Second
)

// loginCheck finds a login that works only on established connections, such as one that missed a rotation of the
// cluster's secret. The next failover would need a new connection.
//
// It is not safe for concurrent use. [endpoint.Health] runs only one check at a time.
type loginCheck struct {
	login clusterclient.Login
	log   zerolog.Logger

	checkedAt time.Time
	rejection error
}

// err returns an error if a node at one of addresses rejects the login, or has a CA that the login does not trust. A
// node that does not respond proves nothing, so it neither raises that error nor clears it.
func (c *loginCheck) err(addresses []string) error {
	if time.Since(c.checkedAt) < loginCheckTTL {
		return c.rejection
	}

	// Concurrent callers share the result, so one that leaves must not cancel the check.
	ctx, cancel := context.WithTimeout(context.Background(), loginCheckTimeout)
	defer cancel()
	errs := make([]error, len(addresses))
	var wg sync.WaitGroup
	for i, address := range addresses {
		wg.Go(func() { errs[i] = getOnNewConnection(ctx, c.login, address, wire.PathClock, nil) })
	}
	wg.Wait()

	c.checkedAt = time.Now()
	c.record(errs)
	return c.rejection
}

// record updates c.rejection with the results of one check.
func (c *loginCheck) record(errs []error) {
	isAccepted := false
	for _, err := range errs {
		_, isMismatch := errors.AsType[secure.MismatchError](err)
		if isMismatch || problem.CodeOf(err) == problem.Unauthenticated {
			if c.rejection == nil {
				c.log.Warn().Err(err).Msg("new connections with this login fail: install it again")
			}
			c.rejection = err
			return
		}
		isAccepted = isAccepted || err == nil
	}

	if isAccepted {
		c.rejection = nil
	}
}

// getOnNewConnection sends a GET request on a connection of its own, and decodes the response into out.
func getOnNewConnection(ctx context.Context, login clusterclient.Login, address, path string, out any) error {
	transport := &http.Transport{
		// The transport's own context outlives the request.
		DialContext: func(_ context.Context, network, address string) (net.Conn, error) {
			return login.Dial(ctx, network, address)
		},
		DisableKeepAlives: true,
	}
	client := &http.Client{Transport: access.UserTransport(transport, login.Authorization)}
	return httpx.Call(ctx, client, http.MethodGet, address, path, nil, out)
}
