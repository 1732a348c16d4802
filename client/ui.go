package main

import (
	"context"
	"fmt"
	"math"
	"net"
	"net/http"
	"strconv"

	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/internal/uiproxy"
	"understudy.example/pkg/webui"
)

func checkUI(args *arguments) error {
	if args.port < 0 || args.port > math.MaxUint16 {
		return fmt.Errorf("invalid --port %d: use 1 to %d, or omit it to pick a free port", args.port, math.MaxUint16)
	}
	return nil
}

// serveUI shows the cluster's page on loopback, until it is interrupted.
func (r runner) serveUI(ctx context.Context) error {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:"+strconv.Itoa(r.args.port))
	if err != nil {
		return fmt.Errorf("%w: choose another --port, or omit it to pick a free port", err)
	}
	defer listener.Close()
	// A wrong address or login is reported here, as by every other command, and not later in the browser.
	if _, err := r.monitors.Do(ctx, admin.Request{Method: http.MethodGet, Path: webui.PathView}); err != nil {
		return err
	}
	return uiproxy.Run(ctx, uiproxy.Options{
		Listener:  listener,
		Monitors:  r.args.monitors,
		Transport: r.monitors.HTTP().Transport,
		Timeout:   r.args.timeout,
		Ready:     r.printUIURL,
		Notify:    r.notify,
	})
}

// printUIURL prints the address of the page. It starts no browser, because other users can read the command line of
// a process, and the token would be in it.
func (r runner) printUIURL(url string) error {
	r.notify("open this URL in a browser. It grants your permissions until Ctrl-C, so do not share it")
	if r.args.json {
		return show.JSON(r.Stdout, map[string]string{"url": url})
	}
	_, err := fmt.Fprintln(r.Stdout, url)
	return err
}
