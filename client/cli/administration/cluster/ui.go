package cluster

import (
	"cmp"
	"context"
	"fmt"
	"math"
	"net"
	"net/http"
	"os"
	"strconv"

	"al.essio.dev/pkg/shellescape"
	"github.com/spf13/pflag"

	"understudy.example/client/cli/framework"
	"understudy.example/client/internal/admin"
	"understudy.example/client/internal/show"
	"understudy.example/client/internal/uiproxy"
	"understudy.example/pkg/webui"
)

// uiCommand implements cluster ui.
type uiCommand struct {
	port int // 0 picks a free port
}

func (c *uiCommand) Spec() framework.Spec {
	return framework.Spec{
		Use:        "ui",
		SuggestFor: "web dashboard",
		Short:      "Serve the web UI on localhost, with your credentials",
		Long: `

It prints a URL with a random token, and runs until interrupted. Anyone with
the URL acts with your credentials. From another machine, use ssh -L.`,

		Flags:        c.flags,
		Check:        c.check,
		Route:        framework.ToAny,
		PrintsSecret: true,
	}
}

func (c *uiCommand) flags(f *pflag.FlagSet) {
	f.IntVar(&c.port, "port", 0, "listen on `PORT` instead of a free one")
}

func (c *uiCommand) check(framework.CommandLine) error {
	if c.port < 0 || c.port > math.MaxUint16 {
		return fmt.Errorf("invalid --port %d: use 1 to %d, or omit it to pick a free port", c.port, math.MaxUint16)
	}
	return nil
}

// Run serves the web UI on loopback until interrupted.
func (c *uiCommand) Run(ctx context.Context, s framework.Session) error {
	listener, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:"+strconv.Itoa(c.port))
	if err != nil {
		return fmt.Errorf("%w: choose another --port, or omit it to pick a free port", err)
	}
	defer listener.Close()

	// Report a bad address or bad credentials here, as other commands do, rather than later in the browser.
	probe := admin.Request{Method: http.MethodGet, Path: webui.PathView, ExpectsJSON: true}
	if _, err := s.Monitors.Do(ctx, probe); err != nil {
		return err
	}

	return uiproxy.Run(ctx, uiproxy.Options{
		Listener:  listener,
		Monitors:  s.Addresses,
		Transport: s.Monitors.HTTP().Transport,
		Timeout:   s.Timeout,
		Ready:     func(url string) error { return printUIURL(s, url, listener.Addr().String()) },
		Notify:    s.Notify,
	})
}

// printUIURL prints the web UI's URL. It does not launch a browser, because that would expose the token to other users
// on the browser's command line.
func printUIURL(s framework.Session, url, address string) error {
	s.Notify("open this URL in a browser. It grants your permissions until Ctrl-C, so do not share it")
	s.Notify("to use a browser on another machine, open this tunnel there, and close it only after Ctrl-C here: " +
		tunnelCommand(s, address))

	if s.JSON {
		return show.JSON(s.Stdout, map[string]string{"url": url})
	}
	_, err := fmt.Fprintln(s.Stdout, url)
	return err
}

// tunnelCommand returns an SSH command that makes a loopback address of this machine work on another one.
func tunnelCommand(s framework.Session, address string) string {
	destination, err := os.Hostname()
	if err != nil {
		destination = "HOST"
	}
	if user := cmp.Or(s.Env("SUDO_USER"), s.Env("USER")); user != "" {
		destination = user + "@" + destination
	}
	return fmt.Sprintf("ssh -N -o ExitOnForwardFailure=yes -L %[1]s:%[1]s %s", address, shellescape.Quote(destination))
}
