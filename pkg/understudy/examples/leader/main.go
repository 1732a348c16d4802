// Leader demonstrates leader election by periodically checking a website and storing the result. Run it on several
// machines: only the leader performs the checks, and another instance takes over if it fails.
package main

import (
	"context"
	"flag"
	"fmt"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	u "understudy.example/pkg/understudy"
)

func main() {
	host, _ := os.Hostname() // informational only
	monitors := flag.String("monitors", "127.0.0.1:8080,127.0.0.1:8081,127.0.0.1:8082", "all monitors and nodes")
	name := flag.String("name", host, "name of this process")
	interval := flag.Duration("every", 5*time.Second, "interval between checks")
	flag.Parse()
	c, err := u.Open(u.Options{Monitors: strings.Split(*monitors, ",")})
	if err != nil || flag.NArg() != 1 || *interval <= 0 {
		fmt.Fprintln(os.Stderr, "usage: leader [-monitors HOST:PORT,...] [-name NAME] [-every 5s] URL")
		os.Exit(2)
	}
	defer c.Close()
	stopCtx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	for stopCtx.Err() == nil {
		if err := lead(stopCtx, c, *name, flag.Arg(0), *interval); err != nil && stopCtx.Err() == nil {
			fmt.Fprintln(os.Stderr, err)
			time.Sleep(time.Second)
		}
	}
}

// lead blocks until this process becomes the leader, then runs checks until it is stopped or loses the lock.
func lead(stopCtx context.Context, c *u.Client, name, site string, interval time.Duration) error {
	lock, err := c.Lock(stopCtx, "leaders/"+url.PathEscape(site), u.LockHolder(name), u.LockTTL(5*time.Second))
	if err != nil {
		return err
	}
	defer func() { _ = lock.Unlock() }() // On failure, the next leader waits for the lease to expire.
	ctx := lock.Context()                // canceled before another process can become the leader
	for {
		result := fmt.Sprintf("%s %s: %s", time.Now().UTC().Format(time.RFC3339), name, check(ctx, site))
		// Fence the write, because a paused process may not notice in time that it has lost leadership.
		stored, err := c.Txn(ctx, u.If(lock.Held()).Then(u.Put("checks/"+site, []byte(result))))
		if err != nil || !stored.Succeeded {
			return err
		}
		fmt.Println(result)
		select {
		case <-stopCtx.Done():
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-time.After(interval):
		}
	}
}

func check(ctx context.Context, site string) string {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, site, http.NoBody)
	if err != nil {
		return err.Error()
	}
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err.Error()
	}
	defer response.Body.Close()
	return response.Status
}
