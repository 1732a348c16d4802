package understudy

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/rs/zerolog"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/sys/wake"
	"understudy.example/pkg/transport/dialer"
	"understudy.example/pkg/transport/reroute"
	"understudy.example/pkg/transport/secure"
	"understudy.example/pkg/transport/web"
	"understudy.example/pkg/transport/wire"
)

// Options are what [Open] needs. Only Monitors is required.
type Options struct {
	// Monitors are the addresses of the monitors, each host:port. One that answers suffices.
	Monitors []string
	// Hold bounds every request, from the call to the first page of its answer; 0 is ten
	// seconds. It is how long a pause of the cluster may last without an error.
	Hold time.Duration
	// SecretFile is the cluster's secret file, if it uses encryption. This client may then do
	// everything.
	SecretFile string
	// User and PasswordFile log this client in, in place of the secret. CAFile has the certificate by
	// which it verifies the servers, as client -ca prints it. Without it those count that the
	// system trusts.
	//
	// The client follows changes of all three files, so they can be replaced while it runs. While a file is
	// missing, empty or incomplete, it goes on with what it has read before.
	User, PasswordFile, CAFile string
	// Password is in place of PasswordFile. Requests fail once this password is dropped.
	Password string
	// Login is in place of all of the above that log in, and of Dial. It is for tools that also make
	// connections of their own: a file that is a pipe can be read only once.
	Login *secure.Login
	// Dial makes the connections; nil dials TCP.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
	// Log gets changes of the way to the primary and of the files, and the waits of watches. The zero value is silent.
	Log zerolog.Logger
}

// Revision numbers the states of a map. Later states have higher revisions.
type Revision = kv.Revision

// Client reads and writes one map of a cluster. Its methods may be called at the same time.
type Client struct {
	*connection
	id       protocol.MapID
	failover *reroute.Client
	requests kv.Service // failover, with its failures and waits counted
}

// Open returns a client at once. It connects in the background: a cluster that cannot be reached is an
// error of requests, not of Open.
func Open(o Options) (*Client, error) {
	if len(o.Monitors) == 0 {
		return nil, errors.New("a client needs the address of a monitor, for example 127.0.0.1:8080")
	}
	for _, m := range o.Monitors {
		if host, port, err := net.SplitHostPort(m); err != nil || host == "" || port == "" {
			return nil, fmt.Errorf("%q is not the address of a monitor: it is of the form host:port, for example 127.0.0.1:8080", m)
		}
		if err := protocol.CheckAddress(m); err != nil {
			return nil, err
		}
	}
	if o.Hold < 0 {
		return nil, fmt.Errorf("a hold of %s leaves no time to ask: give a duration such as 10s", o.Hold)
	}
	o.Monitors = slices.Clone(o.Monitors)
	if o.Login != nil {
		return open(o, o.Login), nil
	}
	if o.Dial == nil {
		o.Dial = dialer.TCP().Dial
	}
	login, err := secure.NewLogin(secure.Credentials{
		SecretFile: o.SecretFile, User: o.User, Password: o.Password, PasswordFile: o.PasswordFile, CAFile: o.CAFile,
	}, o.Dial, o.Log)
	if err != nil {
		return nil, err
	}
	return open(o, login), nil
}

// Close ends this client, and those of all other maps. A request in flight returns with [ErrClosed], and a write that may
// have been applied with [ErrOutcomeUnknown]. Nothing is left of the client when Close
// returns. If a request has just failed, Close takes up to 250 ms to report that to a monitor.
func (c *Client) Close() {
	seen, monitor := c.waited.take(), c.views.followed() // first: the requests that Close ends have not failed
	open := c.ctx.Err() == nil
	c.cancel()
	c.running.Wait()
	if open && seen.Failed > 0 && monitor != "" {
		c.post(context.Background(), lastReport, monitor, seen)
	}
	c.http.CloseIdleConnections()
}

// Revision returns the newest revision that this client has been answered. A read with
// [Session] of it sees every write that the client has made.
func (c *Client) Revision() Revision { return c.failover.Newest() }

// Map returns the client of another map of the cluster, or ErrNotFound. It asks a monitor for the
// name each time. The same map has the same client, which ends with this one. If the map is
// dropped, its requests fail, also after another of that name was created.
func (c *Client) Map(ctx context.Context, name string) (*Client, error) {
	if name == protocol.DefaultMapName {
		return c.client(protocol.DefaultMap), nil
	}
	id, err := c.find(ctx, name)
	if err != nil {
		return nil, c.because(ctx, err)
	}
	return c.client(id), nil
}

// find asks the monitors for the id of a map, as long as the hold lasts.
func (c *Client) find(ctx context.Context, name string) (protocol.MapID, error) {
	ctx, cancel := context.WithTimeout(ctx, c.failover.Hold())
	defer cancel()
	for i := 0; ; i++ {
		view, err := c.mapView(ctx, c.options.Monitors[i%len(c.options.Monitors)], name)
		if err == nil {
			return view.Map, nil
		}
		if e, ok := errors.AsType[*problem.Error](err); ok && !e.Code.Meaning().Retryable {
			return 0, e
		}
		if wake.Sleep(ctx, anew) != nil {
			return 0, problem.Errorf(problem.NoPrimary, "no monitor has answered where the map %s is: %v", name, err)
		}
	}
}

func (c *Client) mapView(ctx context.Context, monitor, name string) (view wire.MapView, err error) {
	ctx, cancel := context.WithTimeout(ctx, answerTimeout)
	defer cancel()
	err = web.Call(ctx, c.http, http.MethodGet, monitor, wire.PathMaps+"/"+url.PathEscape(name), nil, &view)
	return view, err
}

// Service returns the requests to a map as the data model has them, for tools such as the backup.
// Each request must name that map. The service follows the map's primary until end is called.
func (c *Client) Service(id protocol.MapID) (_ kv.Service, end func()) {
	ctx, end := context.WithCancel(c.ctx)
	return c.observed(id, c.reach(ctx, id)), end
}

// Dropped returns true if a monitor has reported that the map was dropped. The errors of a
// [Client.Service] do not tell that from a map without a primary.
func (c *Client) Dropped(id protocol.MapID) bool {
	view, _ := c.views.of(id)
	return view.Primary.Dropped
}
