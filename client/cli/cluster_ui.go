package cli

import (
	"context"
	"fmt"
	"math"
	"net"
	"net/http"
	"strconv"

	"github.com/spf13/pflag"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/internal/uiproxy"
	"understudy.example/pkg/webui"
)

// clusterUICommand implements cluster ui.
type clusterUICommand struct {
	port int // 0 picks a free port
}

func (c *clusterUICommand) spec() spec {
	return spec{
		use:        "ui",
		suggestFor: "page web dashboard",
		short:      "Serve the web UI on localhost, with your credentials",
		long: `

It prints a URL with a random token, and runs until interrupted. Anyone with
the URL acts with your credentials. From another machine, use ssh -L.`,

		flags:        c.flags,
		check:        c.check,
		route:        toAny,
		printsSecret: true,
	}
}

func (c *clusterUICommand) flags(f *pflag.FlagSet) {
	f.IntVar(&c.port, "port", 0, "listen on `PORT` instead of a free one")
}

func (c *clusterUICommand) check(commandLine) error {
	if c.port < 0 || c.port > math.MaxUint16 {
		return fmt.Errorf("invalid --port %d: use 1 to %d, or omit it to pick a free port", c.port, math.MaxUint16)
	}
	return nil
}

// run serves the web UI on loopback until interrupted.
func (c *clusterUICommand) run(ctx context.Context, s session) error {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:"+strconv.Itoa(c.port))
	if err != nil {
		return fmt.Errorf("%w: choose another --port, or omit it to pick a free port", err)
	}
	defer listener.Close()

	// Report a bad address or bad credentials here, as other commands do, rather than later in the browser.
	probe := admin.Request{Method: http.MethodGet, Path: webui.PathView, ExpectsJSON: true}
	if _, err := s.monitors.Do(ctx, probe); err != nil {
		return err
	}

	return uiproxy.Run(ctx, uiproxy.Options{
		Listener:  listener,
		Monitors:  s.addresses,
		Transport: s.monitors.HTTP().Transport,
		Timeout:   s.timeout,
		Ready:     func(url string) error { return printUIURL(s, url) },
		Notify:    s.notify,
	})
}

// printUIURL prints the web UI's URL. It does not launch a browser, because that would expose the token to other users
// on the browser's command line.
func printUIURL(s session, url string) error {
	s.notify("open this URL in a browser. It grants your permissions until Ctrl-C, so do not share it")
	if s.json {
		return show.JSON(s.Stdout, map[string]string{"url": url})
	}
	_, err := fmt.Fprintln(s.Stdout, url)
	return err
}
