package evaluator

import (
	"crypto/sha1"
	"fmt"
	"strings"
	"testing"

	"github.com/rs/zerolog"
	"github.com/stretchr/testify/require"

	"understudy.example/pkg/kv"
	"understudy.example/pkg/kv/redisformat"
	"understudy.example/pkg/redis/commands"
	"understudy.example/pkg/redis/executor"
	"understudy.example/pkg/redis/offer"
	"understudy.example/pkg/redis/resp"
	"understudy.example/pkg/store"
	"understudy.example/pkg/testkit/fakemap"
)

const testRelease = "test"

// primary is a map whose calls an evaluator runs.
type primary struct {
	testing.TB
	*fakemap.Map
	node      *Node
	evaluator *Evaluator
	panics    int
	latest    *Request
}

func newPrimary(t testing.TB) *primary {
	p := &primary{TB: t, Map: fakemap.New("app1")}
	p.node = NewNode(Options{Release: testRelease, Extend: func(table *commands.Table) {
		run := func(*executor.Call) resp.Reply { panic("planted") }
		table.Add("Tests", &commands.Entry{Name: "panic", Arity: 1, Run: run})
	}})
	p.evaluator = p.node.NewEvaluator(zerolog.Nop(), func() { p.panics++ })

	p.Bind = func(txn *kv.Txn) store.Call {
		request, err := p.node.Prepare(txn, func() error { return nil })
		require.NoError(t, err)
		p.latest = request
		return p.evaluator.Bind(request)
	}
	return p
}

// newOffer returns an offer with a program for each command. Arguments are separated by spaces.
func newOffer(connection, serial uint64, commands ...string) offer.Offer {
	o := offer.Offer{Release: testRelease, Connection: connection, Serial: serial}
	for _, command := range commands {
		o.Programs = append(o.Programs, offer.Program{Calls: []offer.Call{{Args: strings.Fields(command)}}})
	}
	return o
}

func successor(o offer.Offer) offer.Offer {
	o.IsSuccessor = true
	return o
}

func scriptOffer(script string) offer.Offer {
	o := newOffer(1, 1, fmt.Sprintf("EVALSHA %x 0", sha1.Sum([]byte(script))))
	o.Scripts = []string{script}
	return o
}

// send sends a first attempt, and returns each verdict as its reason and its replies.
func (p *primary) send(offers ...offer.Offer) (verdicts []string) {
	txn := &kv.Txn{IsFirstAttempt: true}
	for _, o := range offers {
		txn.Then = append(txn.Then, kv.Op{Kind: kv.OpCall, Value: o.Encode()})
	}
	res, err := p.Txn(p.Context(), txn)
	require.NoError(p, err)

	for i, o := range offers {
		verdict, err := offer.DecodeVerdict(res.Verdict(i), len(o.Programs))
		require.NoError(p, err)

		text := verdict.Reason.String()
		for _, result := range verdict.Results {
			text += fmt.Sprintf(" %.20s", fmt.Sprint(result.Reply))
		}
		verdicts = append(verdicts, text)
	}
	return verdicts
}

func (p *primary) put(ops ...kv.Op) {
	_, err := p.Txn(p.Context(), &kv.Txn{Then: ops})
	require.NoError(p, err)
}

func TestSequence_RunsOnlyAfterCompletePredecessor(t *testing.T) {
	p := newPrimary(t)
	require.Equal(t, []string{"broken_chain", "complete 1", "complete 2"},
		p.send(successor(newOffer(1, 3, "INCR n")), newOffer(1, 1, "INCR n"), successor(newOffer(1, 2, "INCR n"))))
	require.Equal(t, []string{"broken_chain", "needs_proxy 3", "broken_chain"},
		p.send(successor(newOffer(2, 3, "INCR n")), successor(newOffer(1, 3, "INCR n", "INFO", "INCR n")), successor(newOffer(1, 4, "INCR n"))))
	require.Equal(t, []string{"broken_chain", "complete 3"}, p.send(successor(newOffer(1, 4, "INCR n")), newOffer(1, 5, "GET n")))
	require.Equal(t, []string{"broken_chain"}, p.send(successor(newOffer(1, 6, "INCR n"))), "its predecessor has no record")
}

func TestSequence_IsNotAdvancedByRejectedWrites(t *testing.T) {
	p := newPrimary(t)
	p.LimitBytes(1)
	require.Equal(t, []string{"rejected", "rejected"}, p.send(newOffer(1, 1, "INCR n"), newOffer(2, 1, "GET n")))

	p.LimitBytes(0)
	require.Equal(t, []string{"broken_chain"}, p.send(successor(newOffer(1, 2, "INCR n"))))
}

func TestSequence_TableIsBounded(t *testing.T) {
	for others := maxSequences - 2; others <= maxSequences; others++ {
		p := newPrimary(t)
		for connection := range uint64(1 + others) {
			p.send(newOffer(connection, 1, "SET k v"))
		}
		require.Equal(t, others < maxSequences, p.send(successor(newOffer(0, 2, "SET k v")))[0] == "complete OK")
	}
}

func TestRequest_DeclinesLargeReads(t *testing.T) {
	p := newPrimary(t)
	reason := func(o offer.Offer) string { return strings.Fields(p.send(o)[0])[0] }
	for size, want := range map[int]string{maxReadBytes - 10: "complete", maxReadBytes + 1: "large_reply"} {
		p.put(executor.PutOp("page", strings.Repeat("p", size), 0))
		require.Equal(t, want, reason(newOffer(1, 1, "INCR n", "GET page")), size)
	}

	p.put(executor.PutOp("page", strings.Repeat("p", 20_000), 0))
	require.Equal(t, "large_reply", reason(newOffer(1, 1, "GETEX page EX 60")))
	require.Equal(t, "large_reply", reason(scriptOffer("redis.call('incr', 'n'); return redis.call('get', 'page')")))

	// A queue returns each job once, whether or not it keeps the job's data.
	p.send(newOffer(1, 1, "RPUSH q page"))
	require.Equal(t, "complete", reason(scriptOffer("return redis.call('get', redis.call('rpoplpush', 'q', 'active'))")))
	require.Equal(t, "complete", reason(newOffer(1, 1, "GETDEL page")))
}

func TestRequest_LimitsPunishNoBystander(t *testing.T) {
	p := newPrimary(t)
	p.put(executor.PutOp("half", strings.Repeat("h", offer.MaxVerdictBytes/2), 0), executor.PutOp("whole", strings.Repeat("w", offer.MaxVerdictBytes), 0))
	p.put(executor.PutOp("other", strings.Repeat("o", offer.MaxVerdictBytes/2), 0))
	push := newOffer(2, 1, "RPUSH q job")

	require.Equal(t, []string{"needs_proxy", "complete 1"}, p.send(newOffer(1, 1, "GETDEL whole"), push))
	require.Equal(t, []string{"request_full hhhhhhhhhhhhhhhhhhhh", "complete 2"}, p.send(newOffer(1, 1, "GETDEL half", "GETDEL other"), push))
	require.Equal(t, []string{"needs_proxy", "complete 3"}, p.send(newOffer(1, 1, "SETRANGE a 1048576 x"), push))
	require.Equal(t, []string{"request_full 600001", "complete 4"}, p.send(newOffer(1, 1, "SETRANGE a 600000 x", "SETRANGE b 600000 x"), push))
	require.Equal(t, []string{"over_budget", "request_full"}, p.send(scriptOffer("redis.call('del', 'q') while true do end"), push))
	require.Equal(t, []string{"complete 4", "over_budget"}, p.send(newOffer(2, 1, "LLEN q"), scriptOffer("while true do end")))
	costly := scriptOffer("for i = 1, 2e5 do end")
	require.Equal(t, []string{"complete <nil>", "request_full"}, p.send(costly, costly))
	require.Equal(t, []string{"over_budget"}, p.send(scriptOffer("redis.call('del', 'q') return #string.rep('x', 5e6)")))
	require.Equal(t, []string{"complete 4 3"}, p.send(newOffer(1, 1, "LLEN q", "EXISTS other whole a b")))
}

func TestRequest_DeclinesOtherRelease(t *testing.T) {
	other := newOffer(1, 1, "INCR n")
	other.Release = "next"
	require.Equal(t, []string{"unavailable", "complete 1"}, newPrimary(t).send(other, newOffer(2, 1, "INCR n")))
}

func TestRequest_SurvivesPanic(t *testing.T) {
	p := newPrimary(t)
	script := scriptOffer("return redis.call('incr', 'n')")
	require.Equal(t, []string{"complete 1"}, p.send(script))

	script.Scripts = nil
	require.Equal(t, []string{"panicked", "panicked"}, p.send(script, newOffer(2, 1, "PANIC")))
	require.Equal(t, 1, p.panics)
	require.Equal(t, []string{"unknown_script", "complete 2"}, p.send(script, newOffer(2, 2, "INCR n")), "the caches are discarded")
}

func TestProgram_WaitsForIntentsOfItsWrites(t *testing.T) {
	p := newPrimary(t)
	p.put(executor.PutOp(redisformat.IntentsOf("hot")+"1", "", 60_000), executor.PutOp(redisformat.IntentsOf("n")+"permanent", "", 0))
	require.Equal(t, []string{"reserved 1 <nil>"}, p.send(newOffer(1, 1, "INCR n", "LPOP hot", "RPUSH hot job")))

	p.put(executor.PutOp(redisformat.LockKey, "", 60_000))
	require.Equal(t, []string{"reserved 1"}, p.send(newOffer(1, 1, "GET n", "INCR n")))
}

func TestListing_SeesEarlierProgramsAndOnlyItsDatabase(t *testing.T) {
	p := newPrimary(t)
	p.put(executor.PutOp("a", "", 0), executor.PutOp("z", "", 0), executor.PutOp(executor.Database(1).KeyPrefix()+"b", "", 0))
	require.Equal(t, []string{"needs_proxy 1 OK [v z] [0 [v z]]"}, p.send(newOffer(1, 1, "DEL a", "SET v 1", "KEYS *", "SCAN 0 COUNT 1", "SCAN 7")))
}

func FuzzRequest(f *testing.F) {
	for _, o := range []offer.Offer{
		newOffer(1, 1, "RPUSH q a b", "BRPOP q 0", "ZADD z 1 a", "XADD s * f v", "PUBLISH c m", "EXPIRE q 1"),
		scriptOffer("return redis.call('keys', '*')"),
	} {
		f.Add(o.Encode())
	}

	f.Fuzz(func(t *testing.T, text string) {
		o, err := offer.Decode(text, testRelease)
		if err == nil && !strings.Contains(strings.ToLower(text), "panic") {
			p := newPrimary(t)
			p.send(o)
			require.Zero(t, p.panics)
		}
	})
}

func TestSequence_IsAdvancedByReadThatExpectsSuccessor(t *testing.T) {
	p, poll := newPrimary(t), newOffer(1, 1, "RPOP q")
	poll.ExpectsSuccessor = true
	p.send(poll)
	require.Equal(t, []string{"complete 1"}, p.send(successor(newOffer(1, 2, "INCR n"))))
}

func TestRequest_PrecedesLaterOffersOfItsConnections(t *testing.T) {
	prepare := func(connection, serial uint64) *Request {
		o := newOffer(connection, serial, "INCR n")
		request, err := NewNode(Options{Release: testRelease}).Prepare(&kv.Txn{Then: []kv.Op{{Kind: kv.OpCall, Value: o.Encode()}}}, nil)
		require.NoError(t, err)
		return request
	}

	require.True(t, prepare(1, 1).Precedes(prepare(1, 2)))
	for _, other := range []*Request{prepare(1, 1), prepare(2, 3), nil} {
		require.False(t, prepare(1, 2).Precedes(other))
	}
}

func TestRequest_IsCostlyOnlyForOneLongProgram(t *testing.T) {
	p, short := newPrimary(t), scriptOffer("for i = 1, 5e4 do end")
	p.send(short, short, short, short)
	require.False(t, p.latest.WasCostly())

	p.send(scriptOffer("for i = 1, 2e5 do end"))
	require.True(t, p.latest.WasCostly())
}
