// Command k3s emulates a k3s server's use of its datastore, and acts as a client of the local API server. The run
// script starts it on each machine.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/k3s-io/kine/pkg/client"
	"github.com/k3s-io/kine/pkg/endpoint"
)

// timeout is k3s's datastore request timeout.
const timeout = 10 * time.Second

// server is one of the two machines.
type server struct {
	store client.Client
	api   api
	acked string // file listing the writes acknowledged by any server, one per line
}

func main() {
	if err := run(); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}

func run() error {
	var config endpoint.Config
	flag.StringVar(&config.Endpoint, "datastore-endpoint", "", "as in k3s")
	flag.StringVar(&config.BackendTLSConfig.CAFile, "datastore-cafile", "", "as in k3s")
	flag.StringVar(&config.BackendTLSConfig.CertFile, "datastore-certfile", "", "as in k3s")
	flag.StringVar(&config.BackendTLSConfig.KeyFile, "datastore-keyfile", "", "as in k3s")
	token := flag.String("token", "", "token for the API server")
	acked := flag.String("acked", "", "`file` of acknowledged writes")
	flag.Parse()

	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Minute)
	defer cancel()
	etcd, err := endpoint.Listen(ctx, config) // kine detects the datastore type here
	if err != nil {
		return err
	}
	if !etcd.LeaderElect {
		return errors.New("kine treats the datastore as single-server")
	}
	store, err := client.New(etcd)
	if err != nil {
		return err
	}
	defer store.Close()
	s := server{store, newAPI(*token), *acked}
	switch flag.Arg(0) {
	case "bootstrap":
		return s.bootstrap(ctx)
	case "load":
		return s.load(ctx, flag.Arg(1))
	case "verify":
		return s.verify(ctx)
	}
	return errors.New("the last arguments must be bootstrap, load NAME or verify")
}
