// Command speed benchmarks etcd v3 API servers with etcd's client, alternating between them in each round:
//
//	speed NAME=ENDPOINT,… NAME=ENDPOINT,…
package main

import (
	"cmp"
	"context"
	"flag"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"text/tabwriter"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
)

const (
	keys     = 10_000
	leases   = 10_000
	watchers = 1_000
	leaseTTL = 600 // seconds
)

// subject is a server under test.
type subject struct {
	name      string
	endpoints []string
	leases    []clientv3.LeaseID
}

// result is the outcome of one measurement.
type result struct {
	rate     float64 // per second
	p50, p99 time.Duration
}

// measure is a benchmark. run calls start after its setup, runs until the returned context is done, and returns each
// operation's latency.
type measure struct {
	name string
	run  func(s *subject, start func() context.Context) []time.Duration
}

func main() {
	log.SetFlags(0)
	rounds := flag.Int("rounds", 3, "`number` of rounds")
	length := flag.Duration("for", 3*time.Second, "`time` of each measurement")
	only := flag.String("only", "", "run only benchmarks whose name contains `text`")
	flag.Parse()
	var subjects []*subject
	for _, arg := range flag.Args() {
		name, endpoints, ok := strings.Cut(arg, "=")
		if !ok {
			log.Fatalf("%q is not of the form NAME=ENDPOINT,…", arg)
		}
		subjects = append(subjects, &subject{name: name, endpoints: strings.Split(endpoints, ",")})
	}
	if len(subjects) == 0 {
		log.Fatal("specify at least one server: NAME=ENDPOINT,…")
	}
	var measures []measure
	for _, clients := range []int{1, 16, 64, 256} {
		measures = append(measures, measure{fmt.Sprint(clients, " clients write"), many(clients, write)})
	}
	for _, clients := range []int{1, 16, 64, 256} {
		measures = append(measures, measure{fmt.Sprint(clients, " clients read"), many(clients, read)})
	}
	measures = append(measures,
		measure{"10000 leases renewed by 64 clients", renewals},
		measure{"1000 watchers get each write, 100 per connection", watches(100)},
		measure{"1000 watchers get each write, 1 per connection", watches(1)},
		measure{"from a write to its event on a standby or follower", standbyEvents},
	)

	out := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', tabwriter.AlignRight|tabwriter.Debug)
	fmt.Fprintln(out, "\tserver\tper second\tmedian\t99 %\t")
	for _, m := range measures {
		if !strings.Contains(m.name, *only) {
			continue
		}
		results := make([][]result, len(subjects))
		for range *rounds {
			for i, s := range subjects {
				var began time.Time
				took := m.run(s, func() context.Context {
					began = time.Now()
					ctx, cancel := context.WithTimeout(context.Background(), *length)
					context.AfterFunc(ctx, cancel)
					return ctx
				})
				results[i] = append(results[i], summary(took, time.Since(began)))
			}
		}
		for i, s := range subjects {
			r := median(results[i])
			fmt.Fprintf(out, "%s\t%s\t%.0f\t%s\t%s\t\n",
				m.name, s.name, r.rate, r.p50.Round(10*time.Microsecond), r.p99.Round(10*time.Microsecond))
		}
	}
	if err := out.Flush(); err != nil {
		log.Fatal(err)
	}
}

func summary(took []time.Duration, over time.Duration) result {
	if len(took) == 0 {
		return result{}
	}
	slices.Sort(took)
	return result{float64(len(took)) / over.Seconds(), took[len(took)/2], took[len(took)*99/100]}
}

// median returns the round with the median rate.
func median(all []result) result {
	slices.SortFunc(all, func(a, b result) int { return int(a.rate - b.rate) })
	return all[len(all)/2]
}

func (s *subject) check(err error) {
	if err != nil {
		log.Fatalf("%s: %v", s.name, err)
	}
}

func (s *subject) connect() *clientv3.Client {
	c, err := clientv3.New(clientv3.Config{Endpoints: s.endpoints, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
	s.check(err)
	return c
}

type operation func(context.Context, *clientv3.Client) error

// many returns a benchmark in which each client performs operations sequentially on its own connection.
func many(clients int, do operation) func(*subject, func() context.Context) []time.Duration {
	return func(s *subject, start func() context.Context) []time.Duration {
		conns := make([]*clientv3.Client, clients)
		for i := range conns {
			conns[i] = s.connect()
			defer conns[i].Close()
			s.check(do(context.Background(), conns[i]))
		}
		all, ctx := make([][]time.Duration, clients), start()
		var group sync.WaitGroup
		for i, c := range conns {
			group.Go(func() {
				for ctx.Err() == nil {
					began := time.Now()
					s.check(do(context.Background(), c))
					all[i] = append(all[i], time.Since(began))
				}
			})
		}
		group.Wait()
		return slices.Concat(all...)
	}
}

func someKey() string { return fmt.Sprintf("speed/%05d", rand.IntN(keys)) }

var value = strings.Repeat("v", 100)

func write(ctx context.Context, c *clientv3.Client) error {
	_, err := c.Put(ctx, someKey(), value)
	return err
}

func read(ctx context.Context, c *clientv3.Client) error {
	_, err := c.Get(ctx, someKey())
	return err
}

// renewals renews leases round-robin.
func renewals(s *subject, start func() context.Context) []time.Duration {
	if s.leases == nil {
		s.grant()
	}
	var next atomic.Int64
	return many(64, func(ctx context.Context, c *clientv3.Client) error {
		_, err := c.KeepAliveOnce(ctx, s.leases[next.Add(1)%leases])
		return err
	})(s, start)
}

func (s *subject) grant() {
	s.leases = make([]clientv3.LeaseID, leases)
	c := s.connect()
	defer c.Close()
	var group sync.WaitGroup
	const workers = 64
	for w := range workers {
		group.Go(func() {
			for i := w; i < leases; i += workers {
				l, err := c.Grant(context.Background(), leaseTTL)
				s.check(err)
				s.leases[i] = l.ID
			}
		})
	}
	group.Wait()
}

// standbyEvents writes to the leader and watches on another member, pausing between writes so that none carries the
// commit of the previous one. It returns the time from the start of each write to its event.
func standbyEvents(s *subject, start func() context.Context) []time.Duration {
	leader, follower := s.connectToRoles()
	defer leader.Close()
	defer follower.Close()
	events := follower.Watch(context.Background(), "watched/key", clientv3.WithCreatedNotify())
	created := <-events
	s.check(created.Err())

	var all []time.Duration
	for ctx := start(); ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
		began := time.Now()
		written := make(chan error, 1)
		go func() {
			_, err := leader.Put(context.Background(), "watched/key", value)
			written <- err
		}()

		event := <-events
		all = append(all, time.Since(began))
		s.check(cmp.Or(event.Err(), <-written))
	}
	return all
}

// connectToRoles returns a client of the leader or primary, and one of another member.
func (s *subject) connectToRoles() (leader, follower *clientv3.Client) {
	for _, endpoint := range s.endpoints {
		c := (&subject{name: s.name, endpoints: []string{endpoint}}).connect()
		status, err := c.Status(context.Background(), endpoint)
		s.check(err)

		switch {
		case status.Leader == status.Header.MemberId:
			leader = c
		case follower == nil:
			follower = c
		default:
			s.check(c.Close())
		}
	}

	if leader == nil || follower == nil {
		log.Fatalf("%s: the endpoints must include the leader and another member", s.name)
	}
	return leader, follower
}

// watches returns a benchmark with the given number of watchers on each connection.
func watches(perConn int) func(*subject, func() context.Context) []time.Duration {
	return func(s *subject, start func() context.Context) []time.Duration {
		return deliverEvents(s, perConn, start)
	}
}

// deliverEvents writes a key as soon as all watchers have received the previous write. It returns the delivery latency for
// each watcher and write.
func deliverEvents(s *subject, perConn int, start func() context.Context) []time.Duration {
	watching, cancel := context.WithCancel(context.Background())
	defer cancel()
	seen := make(chan time.Time, watchers)
	for range watchers / perConn {
		c := s.connect()
		defer c.Close()
		for range perConn {
			events := c.Watch(watching, "watched/", clientv3.WithPrefix(), clientv3.WithCreatedNotify())
			created := <-events
			s.check(created.Err())
			go func() {
				for range events {
					seen <- time.Now()
				}
			}()
		}
	}
	c := s.connect()
	defer c.Close()
	var all []time.Duration
	for ctx := start(); ctx.Err() == nil; {
		began := time.Now()
		_, err := c.Put(context.Background(), "watched/key", value)
		s.check(err)
		for range watchers {
			all = append(all, (<-seen).Sub(began))
		}
	}
	return all
}
