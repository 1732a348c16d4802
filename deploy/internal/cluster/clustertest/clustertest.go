// Package clustertest lets a test binary act as a fake monitor or node. Tests of package cluster and of the
// launcher start these fakes, so that they need not compile the real programs.
package clustertest

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"net/http"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"understudy.example/pkg/protocol"
	"understudy.example/pkg/transport/wire"
)

// Main is called by TestMain, and returns the exit code. If the command line is that of a daemon, Main runs a fake
// daemon until the process is killed. Otherwise it runs the tests.
//
// The fakes have two flags of their own: -die TEXT prints the text and exits at once, and -deaf ignores SIGTERM.
func Main(tests interface{ Run() int }) int {
	if args := os.Args[1:]; slices.Contains(args, "-data") {
		return runFakeDaemon(args)
	}
	return tests.Run()
}

func runFakeDaemon(args []string) int {
	fs := flag.NewFlagSet("fake", flag.ExitOnError)
	name, listen := fs.String("name", "", ""), fs.String("listen", "", "")
	monitors := fs.String("monitors", "", "")
	die := fs.String("die", "", "")
	deaf := fs.Bool("deaf", false, "")
	fs.String("data", "", "")
	fs.String("peers", "", "")
	fs.String("profile", "", "")
	fs.Bool("allow-kill", false, "")
	fs.Int("want-copies", 0, "")
	fs.String("log-format", "", "")
	_ = fs.Parse(args)
	fmt.Println(*name + " starts")
	if *die != "" {
		fmt.Fprint(os.Stderr, *die)
		return 7
	}
	if *deaf {
		signal.Ignore(syscall.SIGTERM)
	}
	if *monitors != "" {
		return runFakeNode(*name, strings.Split(*monitors, ",")[0])
	}
	return runFakeMonitor(*listen)
}

// runFakeNode sends a request to the fake monitor every 10 ms, in place of heartbeats.
func runFakeNode(name, monitor string) int {
	for {
		req, err := http.NewRequestWithContext(context.Background(), http.MethodPost, "http://"+monitor+"/alive/"+name, nil)
		if err != nil {
			fmt.Fprintln(os.Stderr, err)
			return 1
		}
		if res, err := http.DefaultClient.Do(req); err == nil {
			_ = res.Body.Close()
		}
		time.Sleep(10 * time.Millisecond)
	}
}

// runFakeMonitor serves a status with one map. The nodes that sent a request in the last 200 ms are in sync, and
// the first of them by name is the primary.
func runFakeMonitor(listen string) int {
	var mu sync.Mutex
	heard := map[string]time.Time{}
	err := http.ListenAndServe(listen, http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		defer mu.Unlock()
		if name, ok := strings.CutPrefix(r.URL.Path, "/alive/"); ok {
			heard[name] = time.Now()
			return
		}
		m := wire.MapStatus{Name: protocol.DefaultMapName, Epoch: 1, Failover: wire.FailoverStatus{Reason: "no node has joined"}}
		for n, at := range heard {
			if time.Since(at) < 200*time.Millisecond {
				m.InSync = append(m.InSync, n)
			}
		}
		slices.Sort(m.InSync)
		if len(m.InSync) > 0 {
			m.Primary, m.Serving = m.InSync[0], true
		}
		_ = json.NewEncoder(w).Encode(wire.Cluster{Leader: "m1", Maps: []wire.MapStatus{m}})
	}))
	fmt.Fprintln(os.Stderr, err)
	return 1
}
