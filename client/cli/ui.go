package cli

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

// serveUI serves the web UI on loopback until interrupted.
func (r runner) serveUI(ctx context.Context) error {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:"+strconv.Itoa(r.args.port))
	if err != nil {
		return fmt.Errorf("%w: choose another --port, or omit it to pick a free port", err)
	}
	defer listener.Close()
	// Report a bad address or bad credentials here, as other commands do, rather than later in the browser.
	probe := admin.Request{Method: http.MethodGet, Path: webui.PathView, ExpectsJSON: true}
	if _, err := r.monitors.Do(ctx, probe); err != nil {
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

// printUIURL prints the web UI's URL. It does not launch a browser, because that would expose the token to other users
// on the browser's command line.
func (r runner) printUIURL(url string) error {
	r.notify("open this URL in a browser. It grants your permissions until Ctrl-C, so do not share it")
	if r.args.json {
		return show.JSON(r.Stdout, map[string]string{"url": url})
	}
	_, err := fmt.Fprintln(r.Stdout, url)
	return err
}
