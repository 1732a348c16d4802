package e2e

import (
	"context"
	"flag"
	"fmt"
	"os"
	"testing"

	"understudy.example/deploy/internal/cluster"
	"understudy.example/deploy/test/internal/isolate"
	"understudy.example/deploy/test/internal/netns"
)

// binaries are the programs under test, built once for a run.
var binaries cluster.Binaries

// errNoNamespaces is why there are no namespaces here, and unwired why there can be no
// network of machines; nil: there can.
var errNoNamespaces, errNoNetwork error

// parallelClusters is how many tests run at the same time. They spend most of their time waiting.
const parallelClusters = 5

func TestMain(m *testing.M) {
	if targets := os.Getenv(anonymousVariable); targets != "" {
		os.Exit(attackMain(targets))
	}
	without := flag.Bool("without-namespaces", false, "run as where the system has no namespaces")
	flag.Parse()
	var err error
	// Here and not in the isolated process: it may have to fetch modules.
	binaries, err = cluster.Build(context.Background())
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	preparePrevious()
	os.Exit(isolate.Main(!*without, func(missing error) int {
		errNoNamespaces, errNoNetwork = missing, missing
		if missing == nil {
			errNoNetwork = tryNetwork()
		}
		parallel := flag.Lookup("test.parallel")
		if parallel.Value.String() == parallel.DefValue {
			if err := parallel.Value.Set(fmt.Sprint(parallelClusters)); err != nil {
				fmt.Fprintln(os.Stderr, err)
				return 1
			}
		}
		return m.Run()
	}))
}

// tryNetwork tells whether a network can be made.
func tryNetwork() error {
	n, err := netns.New()
	if err != nil {
		return err
	}
	return n.Close()
}
