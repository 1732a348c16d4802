// answers sends the same random requests to a cluster of this source and to an etcd, and compares all
// answers and all events. If one differs, it prints the few requests that show it.
//
//	answers -monitor 127.0.0.1:9800 -nodes 127.0.0.3:9800,127.0.0.4:9800 -dir DATA -for 30s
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

// longestRound is how many seconds a lease can have lost when it is asked for.
const longestRound = 300

func main() {
	log.SetFlags(0)
	monitor := flag.String("monitor", "127.0.0.1:9800", "`address` of the monitor")
	nodes := flag.String("nodes", "127.0.0.3:9800,127.0.0.4:9800", "`addresses` of app1 and app2")
	dir := flag.String("dir", "", "`directory` of the cluster, for etcd's data, too")
	port := flag.Int("etcd", 9810, "`port` for the etcd. It takes the next one, too")
	length := flag.Duration("for", 30*time.Second, "`time` after which no further round begins")
	seed := flag.Uint64("seed", uint64(time.Now().UnixNano()%1e6), "`number` of the first round")
	kills := flag.Bool("kills", true, "kill the primary in the rounds with odd numbers")
	reduce := flag.Duration("reduce", time.Minute, "longest `time` to search for fewer requests that show a difference")
	differences := flag.String("differences", "../../../../docs/from-etcd.md", "`page` that has all allowed differences")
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
	for began := time.Now(); time.Since(began) < *length; rounds++ {
		if steps, err := v.round(*seed, *kills && *seed%2 == 1); err != nil {
			fmt.Printf("seed %d, after %d requests: %v\n", *seed, v.asked, err)
			v.reduce(steps, *reduce)
			os.Exit(1)
		}
		*seed++
	}
	fmt.Printf("%d requests in %d rounds up to seed %d: all answers and events agree\n", v.asked, rounds, *seed-1)
}
