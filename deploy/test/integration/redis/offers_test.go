package redis

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"understudy.example/deploy/test/integration/framework"
	"understudy.example/pkg/kv"
	"understudy.example/pkg/problem"
	"understudy.example/pkg/protocol"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/sys/version"
	"understudy.example/pkg/testkit/testsize"
	"understudy.example/pkg/transport/clusterclient"
)

// These outlast the pauses that a proxy makes in its offers.
const (
	pauseAfterDecline  = 1100 * time.Millisecond
	pauseAfterFullDisk = 11 * time.Second
)

// offerSimulation injects faults while a [streamLoad] runs.
type offerSimulation struct {
	offerCluster
	rng  *rand.Rand
	load *streamLoad
}

// Connections stream commands through every kind of fault, in random order. Each reply must be that of running the commands once
// and in order. Offers are in flight before each fault.
func TestOffers_RunOnceAndInOrder(t *testing.T) {
	t.Parallel()
	for seed := range uint64(testsize.Choose(t, 2, 12)) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			t.Parallel()
			withOfferCluster(t, func(_ *testing.T, c offerCluster) {
				s := offerSimulation{c, rand.New(rand.NewPCG(seed, 0)), startStreamLoad(c, seed, 4)}
				s.run()
			})
		})
	}
}

func (s offerSimulation) run() {
	faults := []func(){
		s.loseResponses, s.loseResponses, s.loseRequests, s.delayRequests, s.delayRequests, s.declineRetries, s.rollBackBatch,
		s.rollBackBatch, s.fillDisks, s.Admin.Switchover, s.forceDetour, s.recovered(s.deposePrimary), s.recovered(s.crashPrimary),
	}
	s.rng.Shuffle(len(faults), func(i, j int) { faults[i], faults[j] = faults[j], faults[i] })

	var ran, answered int // between the faults
	for _, fault := range faults {
		ranBefore, answeredBefore := s.verdicts(offer.Complete), s.load.answered.Load()
		s.sleep(20 * offerRoundTrip)
		require.Greater(s.T, s.verdicts(offer.Complete), ranBefore, "no offer has run since the last fault")
		ran += s.verdicts(offer.Complete) - ranBefore
		answered += int(s.load.answered.Load() - answeredBefore)

		fault()
		s.sleep(5 * offerRoundTrip)
	}
	s.sleep(20 * offerRoundTrip)
	s.load.stop()

	for _, violation := range s.load.violations {
		s.T.Error(violation)
	}
	require.Equal(s.T, strconv.Itoa(len(s.load.issued)), s.proxies[0].Redis().Do("GET", "shared"))

	s.T.Logf("%d commands; between faults, %d commands and %d complete offers", s.load.answered.Load(), answered, ran)

	// Without sequences, each offer would collect the commands of a round trip, which are about five.
	require.Greater(s.T, ran, answered/3, "too few commands have run in sequences of offers")
	for _, reason := range []offer.Reason{offer.BrokenSequence, offer.NeedsProxy, offer.Unavailable} {
		require.Positive(s.T, s.verdicts(reason), reason)
	}
}

// recovered returns a fault that replaces the primary, and then waits until the pair is in sync and accepts offers again.
func (s offerSimulation) recovered(fault func()) func() {
	return func() {
		primary, _ := s.Roles()
		fault()
		s.sleep(20 * offerRoundTrip)

		s.load.idle(2 * time.Second)
		s.Revive(primary)
		s.load.idle(5 * time.Second)
		s.WaitMaps("both replicas are in sync", framework.FullyReplicated)
	}
}

// sleep waits for between half of limit and limit.
func (s offerSimulation) sleep(limit time.Duration) {
	time.Sleep(limit/2 + time.Duration(s.rng.Int64N(int64(limit/2))))
}

func (s offerSimulation) sleepBriefly() { s.sleep(3 * offerRoundTrip) }

func (s offerSimulation) anyProxy() *offerProxy { return s.proxies[s.rng.IntN(len(s.proxies))] }

func (s offerSimulation) loseResponses() { s.anyProxy().loseResponses(s.sleepBriefly) }

func (s offerSimulation) loseRequests() {
	primary, _ := s.Roles()
	host := s.anyProxy().Host
	s.Net.Cut(host, primary)
	s.sleepBriefly()
	s.Net.Reset(host, primary)
	s.Net.Heal(host, primary)
}

// delayRequests duplicates requests. Either copy may arrive first.
func (s offerSimulation) delayRequests() {
	deliver := s.anyProxy().delayRequests(s.sleepBriefly)
	s.sleep(offerRoundTrip << s.rng.IntN(6))
	deliver()
}

// declineRetries makes the primary decline all offers by the time that a proxy retries those which have run.
func (s offerSimulation) declineRetries() {
	s.proxies[0].loseResponses(func() {
		s.proxies[1].loseResponses(func() {
			s.sleepBriefly()
			s.disableOffers(true)
			time.Sleep(300 * time.Millisecond) // The primary learns of the setting.
		})
	})
	s.sleep(30 * offerRoundTrip)
	s.disableOffers(false)
	s.load.idle(pauseAfterDecline)
}

func (s offerSimulation) rollBackBatch() {
	s.withFullDisk(func() {
		s.rejectNextBatch()
		s.sleep(10 * offerRoundTrip)
	})
}

func (s offerSimulation) fillDisks() {
	s.withFullDisk(func() {
		for _, node := range s.Nodes.ByName {
			node.Disk.FailAlways(journalWrite, syscall.ENOSPC)
		}
		s.sleep(20 * offerRoundTrip)
		for _, node := range s.Nodes.ByName {
			node.Disk.Heal(journalWrite)
		}
	})
}

// withFullDisk runs fault without the failover that it could cause, which would also discard the batch.
func (s offerSimulation) withFullDisk(fault func()) {
	s.Admin.PauseFailover(true)
	s.load.mayReject.Store(true)
	fault()

	s.load.idle(pauseAfterFullDisk)
	s.load.mayReject.Store(false)
	s.Admin.PauseFailover(false)
}

// forceDetour partitions a proxy from the primary until other processes forward its requests. What it had sent then arrives.
func (s offerSimulation) forceDetour() {
	primary, _ := s.Roles()
	p := s.anyProxy()
	s.Net.CutBoth(p.Host, primary)
	s.sleepBriefly()
	s.load.idle(5 * time.Second)
	s.sleep(20 * offerRoundTrip)
	p.loseResponses(s.sleepBriefly)
	s.Net.HealBoth(p.Host, primary)
}

// deposePrimary promotes a standby that has records which the primary could not commit. The proxies learn of that from the
// primary's responses, because the monitor's announcement is late.
func (s offerSimulation) deposePrimary() {
	primary, standby := s.Roles()
	for _, p := range s.proxies {
		s.Net.Cut(framework.MonitorName, p.Host)
	}
	s.Net.Cut(standby, primary)
	s.sleep(5 * offerRoundTrip)
	s.Admin.MustSend(http.MethodPost, "/v1/failover", "")
	s.sleep(20 * offerRoundTrip)

	s.Net.Heal(standby, primary)
	for _, p := range s.proxies {
		s.Net.Heal(framework.MonitorName, p.Host)
	}
}

// crashPrimary loses the latest records, or only their responses.
func (s offerSimulation) crashPrimary() {
	primary, standby := s.Roles()
	if s.rng.IntN(2) == 0 {
		s.Net.Cut(primary, standby)
		s.sleepBriefly()
	}
	s.Disks.PowerLoss(primary, s.rng)
	s.Net.Heal(primary, standby)
}

// A pop finds a list empty, and its response is lost. Although it wrote nothing, its retry must not see the push behind it.
func TestOffers_EmptyPopPrecedesFollowingPush(t *testing.T) {
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		client := c.proxies[0].sequencingClient()
		c.proxies[0].loseResponses(func() {
			stream(client, "LPOP jobs", "RPUSH jobs job")
			time.Sleep(2 * offerRoundTrip)
		})
		require.Equal(t, []string{"nil", "1"}, []string{client.Read(), client.Read()})
		require.Equal(t, "job", client.Do("LRANGE", "jobs", "0", "-1"))
	})
}

// A client leaves at various moments while its pops are in flight. The elements that it has not been sent return in their order.
func TestOffers_PutBackPopsOfClientThatLeft(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		observer := c.proxies[1].Redis()
		for delay := time.Duration(0); delay < 2*offerRoundTrip; delay += streamTick / 2 {
			require.Equal(t, "4", observer.DoLine("DEL jobs; RPUSH jobs a b c d"))
			client := c.proxies[0].sequencingClient()
			stream(client, "LPOP jobs", "LPOP jobs", "LPOP jobs")
			time.Sleep(delay)
			require.NoError(t, client.Conn.Close())

			time.Sleep(20 * offerRoundTrip)
			left := observer.Do("LRANGE", "jobs", "0", "-1")
			require.Contains(t, []string{"a b c d", "b c d", "c d", "d"}, left, delay)
			if delay+3*streamTick < offerRoundTrip {
				require.Equal(t, "a b c d", left, delay)
			}
		}
	})
}

// A proxy stops while a client streams increments. It answers exactly those that it has applied.
func TestOffers_AreAnsweredBeforeShutdown(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		client := c.proxies[0].sequencingClient()
		var sender sync.WaitGroup
		defer sender.Wait()
		sender.Go(func() { stream(client, slices.Repeat([]string{"INCR n"}, int(300*time.Millisecond/streamTick))...) })
		time.AfterFunc(5*offerRoundTrip, c.proxies[0].Process.Cancel)

		answered := 0
		for client.Read() == strconv.Itoa(answered+1) {
			answered++
		}
		<-c.proxies[0].Process.Done
		require.Equal(t, strconv.Itoa(answered), c.proxies[1].Redis().Do("GET", "n"))
	})
}

// A pop finds a list empty on its second attempt. The first arrives later, and must not take an element that nobody would get.
func TestOffers_DelayedAttemptHasNoEffect(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		consumer, producer := c.proxies[0].Redis(), c.proxies[1].Redis()
		deliver := c.proxies[0].delayRequests(func() {
			consumer.Send([]string{"LPOP", "jobs"})
			time.Sleep(offerRoundTrip)
		})
		require.Equal(t, "nil", consumer.Read())
		require.Equal(t, "1", producer.Do("RPUSH", "jobs", "job"))

		deliver()
		require.Equal(t, "job", producer.Do("LPOP", "jobs"))
		require.Equal(t, 3, c.verdicts(offer.Complete))
	})
}

// startSequence runs two offers without a proxy. It returns a function that sends the next one of their sequence.
func startSequence(c offerCluster) (next func() (offer.Reason, error)) {
	cluster := clusterclient.Open(clusterclient.Options{Addresses: c.Addresses(), Login: c.proxies[0].login})
	c.T.Cleanup(func() { cluster.Close() })

	serial := uint64(0)
	next = func() (offer.Reason, error) {
		serial++
		o := offer.Offer{
			Release: version.Build(), Connection: 1, Serial: serial, IsSuccessor: serial > 1,
			Programs: []offer.Program{{Calls: []offer.Call{{Args: []string{"INCR", "n"}}}}},
		}
		txn := &kv.Txn{Map: protocol.DefaultMap, Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}}
		res, err := cluster.Map(txn.Map).Router.Txn(c.T.Context(), txn)
		if err != nil {
			return 0, err
		}

		verdict, err := offer.DecodeVerdict(res.Verdict(0), 1)
		require.NoError(c.T, err)
		return verdict.Reason, nil
	}

	requireVerdict(c.T, offer.Complete, next)
	requireVerdict(c.T, offer.Complete, next)
	return next
}

func requireVerdict(t *testing.T, want offer.Reason, send func() (offer.Reason, error)) {
	t.Helper()
	reason, err := send()
	require.NoError(t, err)
	require.Equal(t, want, reason)
}

// A full disk rejects an offer that has been evaluated. Its successor is delayed until there is free space, but must not run.
func TestOffers_SequencesEndWithRollback(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		c.Admin.PauseFailover(true)
		time.Sleep(time.Second) // The proxies' first writes must not meet the fault.
		next := startSequence(c)

		c.rejectNextBatch()
		_, err := next()
		require.Equal(t, problem.DiskFull, problem.CodeOf(err))

		time.Sleep(3 * time.Second)
		requireVerdict(t, offer.BrokenSequence, next)
	})
}

// A node that becomes the primary again cannot know which of its last records have survived, so it continues no sequence.
func TestOffers_SequencesEndWithEpoch(t *testing.T) {
	framework.SkipInShortSuite(t)
	t.Parallel()
	withOfferCluster(t, func(t *testing.T, c offerCluster) {
		next := startSequence(c)
		for range 2 {
			c.Admin.Switchover()
			c.WaitInSync(c.Nodes.Names()...)
		}
		requireVerdict(t, offer.BrokenSequence, next)
	})
}
