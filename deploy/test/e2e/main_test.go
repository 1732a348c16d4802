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
	"understudy.example/pkg/testkit/testenv"
)

// binaries are the binaries under test, built once per run.
var binaries cluster.Binaries

// errNoNamespaces and errNoNetwork explain why namespaces or virtual networks are unavailable. They are nil otherwise.
var errNoNamespaces, errNoNetwork error

// parallelClusters is the default test parallelism. The tests spend most of their time waiting.
const parallelClusters = 5

func TestMain(m *testing.M) {
	if targets := os.Getenv(anonymousVariable); targets != "" {
		os.Exit(attackMain(targets))
	}
	noNamespaces := flag.Bool("without-namespaces", false, "run as where the system has no namespaces")
	flag.Parse()
	var err error
	// Build before entering the namespaces, because the build may need to download modules.
	binaries, err = cluster.Build(context.Background())
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	preparePrevious()

	testenv.Reset(secretVariable, searchVariable, seedVariable,
		"UNDERSTUDY_ATTACK", "UNDERSTUDY_ASYNC_ROUNDS", "UNDERSTUDY_PREVIOUS", "UNDERSTUDY_SMALL_MACHINES")
	testenv.DisableProxies()

	os.Exit(isolate.Main(!*noNamespaces, func(missing error) int {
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

// tryNetwork returns an error if a virtual network cannot be created.
func tryNetwork() error {
	n, err := netns.New()
	if err != nil {
		return err
	}
	return n.Close()
}
