// Command differential sends the same random requests to a cluster and to etcd, and compares all responses and events.
// On a mismatch, it prints a minimized request sequence.
//
//	differential -monitor 127.0.0.1:9800 -nodes 127.0.0.3:9800,127.0.0.4:9800 -dir DATA -for 30s
package main

import (
	"flag"
	"fmt"
	"log"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// maxRoundSeconds is the maximum number of seconds by which a lease's TTL can have decreased when it is queried.
const maxRoundSeconds = 300

func main() {
	log.SetFlags(0)
	monitor := flag.String("monitor", "127.0.0.1:9800", "`address` of the monitor")
	nodes := flag.String("nodes", "127.0.0.3:9800,127.0.0.4:9800", "`addresses` of app1 and app2")
	dir := flag.String("dir", "", "`directory` of the cluster, also used for etcd's data")
	port := flag.Int("etcd", 9810, "`port` for etcd, which also uses the next port")
	length := flag.Duration("for", 30*time.Second, "`time` after which no new round starts")
	seed := flag.Uint64("seed", uint64(time.Now().UnixNano()%1e6), "`seed` of the first round")
	kills := flag.Bool("kills", true, "kill the primary in rounds with odd seeds")
	reduce := flag.Duration("reduce", time.Minute, "maximum `time` to spend minimizing a mismatch")
	differences := flag.String("differences", "../../../../pkg/api/etcdapi/README.md", "`page` that documents the allowed differences")
	flag.Parse()
	if err := checkAllowed(*differences); err != nil {
		log.Fatal(err)
	}

	if err := startEtcd(filepath.Join(*dir, "etcd"), *port); err != nil {
		log.Fatal("start etcd: ", err)
	}
	ours, err := connect("Understudy", append([]string{*monitor}, strings.Split(*nodes, ",")...)...)
	if err != nil {
		log.Fatal(err)
	}
	etcd, err := connect("etcd", fmt.Sprint("127.0.0.1:", *port))
	if err != nil {
		log.Fatal(err)
	}
	v := &verifier{ours: ours, etcd: etcd, cluster: &cluster{monitor: *monitor, dir: *dir}}
	rounds := 0
	for start := time.Now(); time.Since(start) < *length; rounds++ {
		if steps, err := v.round(*seed, *kills && *seed%2 == 1); err != nil {
			fmt.Printf("seed %d, after %d requests: %v\n", *seed, v.requests, err)
			v.reduce(steps, *reduce)
			os.Exit(1)
		}
		*seed++
	}
	fmt.Printf("%d requests in %d rounds up to seed %d: all responses and events match\n", v.requests, rounds, *seed-1)
}
