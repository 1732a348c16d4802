// Leader checks a web site again and again, and stores the result. Start it on several machines:
// one of them is the leader and does the checks. If that one fails, another takes over.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	u "understudy.example/pkg/understudy"
)

func main() {
	host, _ := os.Hostname() // only for people to read
	monitors := flag.String("monitors", "127.0.0.1:8080", "addresses of the monitors, separated by commas")
	name := flag.String("name", host, "name of this process")
	every := flag.Duration("every", 5*time.Second, "pause between two checks")
	flag.Parse()
	c, err := u.Open(u.Options{Monitors: strings.Split(*monitors, ",")})
	if err != nil || flag.NArg() != 1 || *every <= 0 {
		fmt.Fprintln(os.Stderr, "usage: leader [-monitors HOST:PORT,...] [-name NAME] [-every 5s] URL")
		os.Exit(2)
	}
	defer c.Close()
	stopping, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	url, ctx := flag.Arg(0), context.Background()
	key, ttl := "leaders/"+url, every.Truncate(time.Second)+3*time.Second
	var held u.Revision // the revision at which this process last wrote the key; 0 if it is not the leader
	for stopping.Err() == nil {
		// The time counts from before the request: the answer may come late.
		term, end := context.WithTimeout(ctx, ttl)
		// One call elects and renews: a key that does not exist has the revision 0.
		held, err = c.Put(term, key, []byte(*name), u.IfRevision(held), u.TTL(ttl))
		if err == nil {
			err = task(term, c, *name, url, u.Unchanged(key, held))
		}
		end()
		if err != nil && !errors.Is(err, u.ErrPrecondition) {
			fmt.Fprintln(os.Stderr, err)
		}
		select {
		case <-stopping.Done():
		case <-time.After(*every):
		}
	}
	if held != 0 {
		_ = c.Delete(ctx, key, u.IfRevision(held)) // If this fails, the next leader waits until the key expires.
	}
}

// task is the work of the leader. ctx ends before another process can become the leader. A process that was
// frozen may notice that too late, so the write has the condition that this process still leads.
func task(ctx context.Context, c *u.Client, name, url string, leading u.Condition) error {
	result := fmt.Sprintf("%s %s: %s", time.Now().UTC().Format(time.RFC3339), name, check(ctx, url))
	stored, err := c.Txn(ctx, u.If(leading).Then(u.Put("checks/"+url, []byte(result))))
	if err == nil && stored.Succeeded {
		fmt.Println(result)
	}
	return err
}

func check(ctx context.Context, url string) string {
	ctx, cancel := context.WithTimeout(ctx, 2*time.Second) // This plus the pause is less than the key's TTL.
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, http.NoBody)
	if err != nil {
		return err.Error()
	}
	answer, err := http.DefaultClient.Do(request)
	if err != nil {
		return err.Error()
	}
	defer answer.Body.Close()
	return answer.Status
}
